"""The emulated link has the requested bandwidth, latency and queue."""

from benchmarks.other_systems.cable import Direction

PACKET = bytes(1000)  # a millisecond at 8 Mbit/s


def test_packets_leave_one_after_the_other_and_arrive_later() -> None:
    way = Direction(8, delay_s=0.025, queue_s=1)
    for _ in range(3):
        way.put(PACKET, 10.0)
    assert [len(way.arrived(10.0255 + 0.001 * number)) for number in range(4)] == [0, 1, 1, 1]
    way.put(PACKET, 20.0)
    assert way.next_at == 20.026


def test_a_full_queue_drops_packets() -> None:
    way = Direction(8, delay_s=0.0, queue_s=0.05)
    for _ in range(100):
        way.put(PACKET, 10.0)
    assert len(way.arrived(11.0)) in (50, 51)  # the last one by rounding
