"""Compares sites by checksum, once they have applied the same changes.

A *site* is a cluster that accepts writes. Its *positions* say which changes it has applied, and its
`Fingerprint` has those and its tables' checksums from one snapshot.
"""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor

import msgspec

from primacy.clock import Clock
from primacy.errors import PrimacyError, Unavailable
from primacy.multiprimary.api import Fingerprint, SiteEngine

POLL_S = 0.2


class TableChecksum(msgspec.Struct, frozen=True):
    rows: int
    checksum: str


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    is_identical: bool
    is_drained: bool
    """Whether all sites had applied the same changes. If not, differences may be temporary."""
    different: list[str]
    definitions: dict[str, dict[str, str | None]]
    """The other schema objects and the rules that differ, with each site's definition."""
    reordered: list[str]
    """The tables that are equal except for the order of their columns."""
    sites: dict[str, dict[str, TableChecksum]]


def compare(prints: Mapping[str, Fingerprint]) -> Comparison:
    first, *others = prints.values()
    different = _differences([each.tables for each in prints.values()])
    reordered = _differences([each.columns for each in prints.values()])
    definitions = {
        name: {site: each.definitions.get(name) for site, each in prints.items()}
        for name in _differences([each.definitions for each in prints.values()])
    }
    return Comparison(
        is_identical=not (different or definitions),
        is_drained=all(each.positions == first.positions for each in others),
        different=different,
        definitions=definitions,
        reordered=[name for name in reordered if name not in different],
        sites={
            site: {name: TableChecksum(*found) for name, found in each.tables.items()}
            for site, each in prints.items()
        },
    )


def _differences(sites: list[Mapping[str, object]]) -> list[str]:
    """Return the names whose values are not the same at all sites."""
    names = sorted({name for each in sites for name in each})
    return [name for name in names if any(each.get(name) != sites[0].get(name) for each in sites)]


async def verify(
    engine: SiteEngine,
    urls: Mapping[str, str],
    *,
    within_s: float,
    clock: Clock,
    progress: Callable[[str], None],
) -> Comparison:
    """Wait up to `within_s` for the links to drain, then compare. Blocks the event loop."""
    deadline_s = clock.now_s() + within_s
    while True:
        is_late = clock.now_s() >= deadline_s
        first, *others = _at_each(urls, engine.positions).values()
        if is_late or all(each == first for each in others):
            progress("computing checksums")
            comparison = compare(_at_each(urls, engine.fingerprint))
            if is_late or comparison.is_drained:
                return comparison
        progress("waiting for the sites to apply the same changes")
        await clock.sleep(POLL_S)


def _at_each[T](urls: Mapping[str, str], read: Callable[[str], T]) -> dict[str, T]:
    """Call `read` with each site's URL in parallel, and return the results by site."""

    def named(site: str) -> T:
        try:
            return read(urls[site])
        except PrimacyError as error:
            raise Unavailable(f"cannot read site {site}: {error.what}", hint=error.hint) from error

    with ThreadPoolExecutor(len(urls)) as threads:
        return dict(zip(urls, threads.map(named, urls), strict=True))
