"""The history of the server's settings, which a replay of the log needs. No I/O.

The archive's head keeps it as a list of *changes*. Each has only the values that differ from those
before it, and applies to the log after its sequence `after`. A *period* is the same with all values
filled in.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from itertools import accumulate

from primacy.engines.archiving import BaseInfo, Settings

CHANGES_MAX = 500
"""Beyond this, the oldest changes are combined. A base backup also has the settings of its time."""


def with_settings(changes: Sequence[Settings], seen: Settings) -> tuple[Settings, ...]:
    """Append the values in which `seen` differs from the history, if it does."""
    latest = reduce(_followed_by, changes, Settings())
    values = {name: text for name, text in seen.values.items() if latest.values.get(name) != text}
    if not values and (seen.configured, seen.libraries) == (latest.configured, latest.libraries):
        return tuple(changes)
    changes = [*changes, replace(seen, values=values, after=max(seen.after, latest.after))]
    if len(changes) > CHANGES_MAX:
        changes[:2] = [_followed_by(*changes[:2])]
    return tuple(changes)


def periods_from(base: BaseInfo, changes: Sequence[Settings]) -> tuple[Settings, ...]:
    """The complete settings of each period from a base backup on, or none if none are known.

    The primary's settings take precedence over those of the replica that was copied.
    """
    all_periods = list(accumulate(changes, _followed_by))
    start = base.log_needed_after
    earlier = [each for each in all_periods if each.after < start]
    # The first period is the backup's own settings, overridden by the last change before it.
    # Without either, the earliest known settings are used.
    if not (first := [*base.settings[:1], *earlier[-1:]] or all_periods[:1]):
        return ()
    periods = [replace(reduce(_followed_by, first), after=0, seen_at=0)]
    for each in all_periods[len(earlier) :]:
        following = _followed_by(periods[-1], each)
        # Compare the contents only, without the sequences.
        if replace(following, after=0, seen_at=0) != replace(periods[-1], after=0, seen_at=0):
            periods.append(following)
    return tuple(periods)


def configured_at(periods: Sequence[Settings], sequence: int) -> dict[str, str]:
    """The values that a new cluster must be given to treat the restored data as the old one did."""
    last = next((each for each in reversed(periods) if each.after < sequence), Settings())
    return {name: last.values[name] for name in last.configured if name in last.values}


def _followed_by(earlier: Settings, later: Settings) -> Settings:
    """Return `later`, with the values of `earlier` that it does not change."""
    return replace(later, values=earlier.values | later.values)
