"""Hybrid logical clock values.

A stamp has 63 bits: 42 for milliseconds since 1970, 9 for a logical counter and 12 for the origin.
The *origin* is the number under which a site writes. Stamps are therefore unique across sites, and
the latest one also serves as an origin's position.
"""

ORIGIN_MAX = (1 << 12) - 1
_TIME_SHIFT = 21

Positions = dict[int, int]
"""The latest stamp of each origin. Stamp 0 marks data from before the sites were linked."""


def origin_of(stamp: int) -> int:
    return stamp & ORIGIN_MAX


def seconds_of(stamp: int) -> float:
    return (stamp >> _TIME_SHIFT) / 1000


def next_stamp(latest: int, wall_s: float, origin: int) -> int:
    """A stamp above `latest`, and as close to the wall clock as that allows."""
    # Setting all bits of the origin and adding 1 raises the logical counter.
    return max((latest | ORIGIN_MAX) + 1, int(wall_s * 1000) << _TIME_SHIFT) | origin


def has_seen(positions: Positions, stamp: int) -> bool:
    """Whether the write with this stamp is among those that `positions` covers."""
    return stamp <= positions.get(stamp & ORIGIN_MAX, 0)
