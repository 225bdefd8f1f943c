"""Decides from several readings of a range whether its copies differ, and how. No I/O.

A *reading* is the set of keys and row hashes that one node listed for the range at one moment.
`disputed_rows` finds the rows whose absence no concurrent write explains, `difference_in` groups
the nodes by those rows, and `explain` puts the result into words.
"""

from collections.abc import Mapping, Sequence

import msgspec

from primacy.model import NodeId
from primacy.verification.model import DEFINITIONS, RowHashes
from primacy.verification.orders import WHOLE_RANGE

SHOWN_ROWS_MAX = 5


class RowDifference(msgspec.Struct, frozen=True):
    """A row that the copies do not share."""

    key: str
    """Empty if the range has no keys to name."""
    hashes: tuple[str, ...]
    """Its hash in each group of nodes, or an empty string where it is missing."""


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """A range in which the copies certainly differ."""

    table: str
    range: str
    groups: tuple[tuple[NodeId, ...], ...] = ()
    """The nodes that are equal within each group and differ between groups, the largest first."""
    rows: tuple[RowDifference, ...] = ()
    """The first few of `row_count` rows."""
    row_count: int = 0
    damaged: dict[NodeId, str] = {}
    """The nodes whose engine reports damage in the range, each with its error."""
    wrong: tuple[NodeId, ...] | None = None
    """The nodes that are outvoted or damaged. Empty without a majority, and None until judged."""


def disputed_rows(readings: Mapping[NodeId, Sequence[RowHashes]]) -> RowHashes:
    """Return the rows that one node had in all its readings, and another in none.

    One reading each is enough if all come from the same position. Otherwise the nodes must have
    been read in turns, each having caught up with the one before, and a hash must never return
    after it has changed. A write then cannot account for such a row.
    """
    always_present = [frozenset.intersection(*each) for each in readings.values()]
    seen_by_all = frozenset.intersection(*(frozenset().union(*each) for each in readings.values()))
    return frozenset().union(*always_present) - seen_by_all


def difference_in(
    table: str, where: str, readings: Mapping[NodeId, Sequence[RowHashes]]
) -> Difference | None:
    """Group the nodes by the disputed rows that they have. Returns None if there are none."""
    if not (disputed := disputed_rows(readings)):
        return None
    by_rows: dict[RowHashes, list[NodeId]] = {}
    for node in sorted(readings):
        by_rows.setdefault(disputed & frozenset().union(*readings[node]), []).append(node)
    sides = sorted(by_rows.items(), key=lambda side: -len(side[1]))
    keys = sorted({key for key, _ in disputed}, key=lambda key: (len(key), key))
    return Difference(
        table=table,
        range=where,
        groups=tuple(tuple(nodes) for _, nodes in sides),
        rows=tuple(
            RowDifference(key, tuple(_hash_of(key, rows) for rows, _ in sides))
            for key in keys[:SHOWN_ROWS_MAX]
        ),
        row_count=len(keys),
    )


def _hash_of(key: str, rows: RowHashes) -> str:
    return " ".join(sorted(hashed for each, hashed in rows if each == key))


def explain(difference: Difference) -> list[str]:
    """Return a sentence for each way in which a node differs from the intact or largest group."""
    lines = [f"{node} cannot read it: {error}" for node, error in difference.damaged.items()]
    wrong = set(difference.wrong or ())
    groups = difference.groups
    intact = next((at for at, group in enumerate(groups) if not wrong.issuperset(group)), 0)
    for row in difference.rows:
        for at, group in enumerate(groups):
            if row.hashes[at] != row.hashes[intact]:
                how = _how(row.key, row.hashes[at], row.hashes[intact])
                if difference.table == str(DEFINITIONS):
                    how = how.removeprefix("row ").replace("other values", "another definition")
                lines.append(how.format(" and ".join(group), " and ".join(groups[intact])))
    if (more := difference.row_count - len(difference.rows)) > 0:
        lines.append(f"{more} more rows differ in this range")
    return lines


def _how(key: str, own: str, other: str) -> str:
    """Describe a row from its two hashes, with {0} and {1} for the groups that have them."""
    if key == WHOLE_RANGE:
        # A range that could not be listed has one entry, whose hash reads `N rows, HASH`.
        own_count, other_count = (each.partition(",")[0] for each in (own, other))
        if own and other and own_count != other_count:
            return f"there are {own_count} on {{0}}, and {other_count} on {{1}}"
        return "the rows have other values on {0} than on {1}"
    name = key.replace("{", "{{").replace("}", "}}")
    if not own:
        return f"row {name} is missing on {{0}}"
    if not other:
        return f"row {name} exists only on {{0}}"
    return f"row {name} has other values on {{0}} than on {{1}}"
