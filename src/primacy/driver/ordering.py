"""An order in which no foreign key points to what is not there yet: of tables, and of the rows of a
table that refers to itself. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from primacy.sqlwire.protocol import Row, Value

Key = tuple[Value, ...]


class Link(NamedTuple):
    """A table's foreign key to itself: where in a row its columns are, and those that it names."""

    child: tuple[int, ...]
    parent: tuple[int, ...]


def tables_in_order(parents: Mapping[str, Collection[str]]) -> list[str]:
    """Each behind those that it refers to; where they refer to each other, one is first."""
    found: list[str] = []
    left = list(parents)
    while left:
        free = [each for each in left if not set(parents[each]) & (set(left) - {each})] or left[:1]
        found += free
        left = [each for each in left if each not in free]
    return found


def rows_in_order(rows: Iterable[Row], links: Sequence[Link]) -> Iterator[list[Row]]:
    """Each behind its parent, which is most often so anyway. Those that refer to each other in a
    circle come last, and together: SQLite looks at the end of a statement."""
    known: list[set[Key]] = [set() for _ in links]
    waiting: defaultdict[tuple[int, Key], list[Row]] = defaultdict(list)
    for each in rows:
        free = [each]
        while free:
            row = free.pop()
            lacking = _lacking(row, links, known)
            if lacking is not None:
                waiting[lacking].append(row)
                continue
            yield [row]
            for number, link in enumerate(links):
                key = _at(row, link.parent)
                known[number].add(key)
                free += waiting.pop((number, key), [])
    if waiting:
        yield [row for group in waiting.values() for row in group]


def _lacking(
    row: Row, links: Sequence[Link], known: Sequence[Collection[Key]]
) -> tuple[int, Key] | None:
    """The first parent that is not there yet."""
    for number, link in enumerate(links):
        key = _at(row, link.child)
        if None not in key and key not in known[number] and key != _at(row, link.parent):
            return number, key
    return None


def _at(row: Row, places: tuple[int, ...]) -> Key:
    return tuple(row[place] for place in places)
