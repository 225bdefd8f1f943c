"""A table that fits the terminal without breaking words."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType
from rich.table import Table
from rich.text import Text

GAP = 2
WORD_WIDTH_MAX = 40
"""A longer word, such as a path, is folded."""
PROSE_WIDTH_MIN = 16
"""Sentences are not wrapped more narrowly than this."""


@dataclass(frozen=True, slots=True)
class _Column:
    name: str
    cells: Sequence[str]

    @property
    def full_width(self) -> int:
        return max(cell_len(line) for cell in (self.name, *self.cells) for line in cell.split("\n"))

    @property
    def least_width(self) -> int:
        words = (word for cell in (self.name, *self.cells) for word in cell.split())
        longest = min(max(map(cell_len, words), default=0), WORD_WIDTH_MAX)
        return min(self.full_width, max(longest, PROSE_WIDTH_MIN))


@dataclass(frozen=True, slots=True)
class FittedTable:
    """Wraps cells, then leaves out `optional` columns, and finally prints each row as a list."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    title: str = ""
    optional: Sequence[str] = ()

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        transposed = zip_longest(self.columns, *self.rows, fillvalue="")
        all_columns = [_Column(name, cells) for name, *cells in transposed]
        if self.title:
            yield Text(self.title, style="table.title")
        for omitted_count in range(len(self.optional) + 1):
            shown = [each for each in all_columns if each.name not in self.optional[:omitted_count]]
            if (widths := _widths(shown, options.max_width)) is not None:
                yield _grid(shown, widths)
                return
        yield self._list()

    def _list(self) -> Table:
        grid = Table(box=None, pad_edge=False, show_header=False)
        grid.add_column(style="bold", overflow="fold")
        grid.add_column(overflow="fold")
        for number, row in enumerate(self.rows):
            if number:
                grid.add_row()
            for name, cell in zip(self.columns, row, strict=False):
                grid.add_row(Text(name), Text(cell))
        return grid


def _widths(columns: Sequence[_Column], available: int) -> list[int] | None:
    """Return the width of each column, or None if even the least widths do not fit.

    The spare width is shared equally. Columns that need little come first, so that the others get
    what they leave.
    """
    widths = [each.least_width for each in columns]
    spare = available - sum(widths) - GAP * (len(columns) - 1)
    if spare < 0:
        return None
    needs = sorted((each.full_width - widths[index], index) for index, each in enumerate(columns))
    for served, (need, index) in enumerate(needs):
        extra_width = min(need, spare // (len(needs) - served))
        widths[index] += extra_width
        spare -= extra_width
    return widths


def _grid(columns: Sequence[_Column], widths: Sequence[int]) -> Table:
    grid = Table(box=None, pad_edge=False)
    for column, width in zip(columns, widths, strict=True):
        grid.add_column(Text(column.name), overflow="fold", width=width)
    for row in zip(*(each.cells for each in columns), strict=True):
        grid.add_row(*map(Text, row))
    return grid
