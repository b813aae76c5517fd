"""Hypothesis strategies derived from wire types, so that new messages are tested automatically."""

import string
from collections.abc import Sequence
from functools import cache
from random import Random
from typing import Any

import msgspec
from hypothesis import strategies as st
from msgspec import inspect

from p2ptrain.protocol.messages import Message

ALPHABET = string.printable + "\0\x1bé€\u202e😀"
"""Characters of one to four bytes. For all of Unicode, Hypothesis would take seconds to build its tables."""


def any_of(type_: Any) -> st.SearchStrategy[Any]:
    """Draw values that a type allows."""
    match type_:
        case inspect.IntType():
            low = type_.ge if type_.gt is None else type_.gt + 1
            return st.integers(low, type_.le if type_.lt is None else type_.lt - 1)
        case inspect.FloatType():
            low, high = type_.ge if type_.gt is None else type_.gt, type_.le
            return st.floats(low, high, exclude_min=type_.gt is not None)
        case inspect.StrType(pattern=r"^[0-9a-f]{64}\Z"):  # drawing characters would dominate the time
            return st.binary(min_size=32, max_size=32).map(bytes.hex)
        case inspect.StrType(pattern=str()):
            return st.from_regex(type_.pattern, fullmatch=True, alphabet=ALPHABET)
        case inspect.StrType():
            return st.text(ALPHABET, max_size=type_.max_length)
        case inspect.BytesType():
            return st.binary(min_size=type_.min_length or 0, max_size=min(type_.max_length, 200))
        case inspect.EnumType():
            return st.sampled_from(list(type_.cls))
        case inspect.BoolType():
            return st.booleans()
        case inspect.NoneType():
            return st.none()
        case inspect.UnionType():
            return st.one_of(*map(any_of, type_.types))
        case inspect.VarTupleType():
            return st.lists(
                any_of(type_.item_type), min_size=type_.min_length or 0, max_size=type_.max_length
            ).map(tuple)
        case inspect.TupleType():
            return st.tuples(*map(any_of, type_.item_types))
        case inspect.StructType():
            return st.builds(type_.cls, *[any_of(field.type) for field in type_.fields])
        case _:
            raise TypeError(f"cannot draw {type_}: is it bounded?")


def any_message(type_: type[Message]) -> st.SearchStrategy[Message]:
    """Draw messages of one kind."""
    return any_of(inspect.type_info(type_))


def with_floats(value: Any, number: float) -> list[Any]:
    """Return copies of a message's plain form, each with one of its floats replaced."""
    if isinstance(value, float):
        return [number]
    if isinstance(value, list | tuple):
        return [
            [*value[:at], changed, *value[at + 1 :]]
            for at, item in enumerate(value)
            for changed in with_floats(item, number)
        ]
    return []


def plain(message: Message) -> Any:
    """Turn a message into lists and numbers, as msgpack holds it."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message))


def edge_of(type_: Any, rng: Random, peers: Sequence[bytes]) -> Any:
    """Draw a small or extreme value that a type allows, without Hypothesis. Ids are those of `peers`."""
    match type_:
        case inspect.IntType():
            return rng.choice([one for one in (0, 1, 2, 3, 50, type_.le or type_.lt - 1) if one >= type_.ge])
        case inspect.FloatType():
            return rng.choice((0.0, 1e-300, 0.5, type_.le))
        case inspect.StrType():
            return f"{rng.randrange(40):064x}"
        case inspect.BytesType(min_length=32):
            return rng.choice(peers)
        case inspect.BytesType():
            return rng.randbytes(rng.choice((0, 1, min(type_.max_length, 16))))
        case inspect.EnumType():
            return rng.choice(list(type_.cls))
        case inspect.BoolType():
            return rng.random() < 0.5
        case inspect.UnionType():
            return edge_of(rng.choice(type_.types), rng, peers)
        case inspect.VarTupleType():
            return tuple(edge_of(type_.item_type, rng, peers) for _ in range(rng.randrange(4)))
        case inspect.TupleType():
            return tuple(edge_of(one, rng, peers) for one in type_.item_types)
        case inspect.StructType():
            return type_.cls(
                *[() if one.name == "carried" else edge_of(one.type, rng, peers) for one in type_.fields]
            )
    return None


def edge_message(type_: type[Message], rng: Random, peers: Sequence[bytes]) -> Message:
    return edge_of(type_info(type_), rng, peers)


type_info = cache(inspect.type_info)
