"""Token buckets and exponential backoff. The caller supplies the time."""

from collections import OrderedDict
from collections.abc import Hashable

from p2ptrain.protocol.types import Seconds


def backoff(retries: int, first_s: Seconds, max_s: Seconds) -> Seconds:
    """Return the delay before the next attempt: `first_s`, doubled for each retry so far, up to `max_s`."""
    return min(first_s * 2.0 ** min(retries, 64), max_s)


class TokenBucket:
    """Allows `burst` tokens at once and `per_s` a second on average. Both may be changed at any time."""

    __slots__ = ("_at", "_tokens", "burst", "per_s")

    def __init__(self, per_s: float, burst: float) -> None:
        self.per_s = per_s
        self.burst = self._tokens = burst
        self._at: Seconds = 0.0

    def available(self, now: Seconds) -> float:
        """Return the number of tokens; it is negative while `borrow` has left a debt."""
        if now > self._at:
            self._tokens += (now - self._at) * self.per_s
        self._tokens, self._at = min(self.burst, self._tokens), now
        return self._tokens

    def take(self, now: Seconds, count: float = 1) -> bool:
        """Take `count` tokens if there are enough."""
        if self.available(now) < count:
            return False
        self._tokens -= count
        return True

    def borrow(self, now: Seconds, count: float) -> Seconds:
        """Take `count` tokens in any case, and return the time until the debt is paid."""
        self._tokens = self.available(now) - count
        return -self._tokens / self.per_s if self._tokens < 0 else 0.0


class Buckets:
    """One token bucket for each of the `keys_max` most recent keys."""

    def __init__(self, per_s: float, burst: float, keys_max: int) -> None:
        self._per_s = per_s
        self._burst = burst
        self._keys_max = keys_max
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def of(self, key: Hashable) -> TokenBucket:
        """Return this key's bucket, which is full if the key is new."""
        bucket = self._buckets.setdefault(key, TokenBucket(self._per_s, self._burst))
        self._buckets.move_to_end(key)
        if len(self._buckets) > self._keys_max:
            self._buckets.popitem(last=False)
        return bucket

    def take(self, key: Hashable, now: Seconds, count: int = 1) -> bool:
        """Take `count` tokens from this key's bucket if there are enough."""
        return self.of(key).take(now, count)
