"""Reads all keys under a prefix, in pages of at most 10,000 keys or 4 MiB."""

from primacy.coordination.api import Range, RangeResult, Store, Txn
from primacy.errors import InvariantBroken


async def read_all(store: Store, prefix: str) -> RangeResult:
    """Page by page. The revision is the first page's: a watch from the next one on tells again
    what changed while the others were read, so that both together miss nothing."""
    found = await store.range(prefix, is_prefix=True)
    items = list(found.items)
    page = found
    while page.is_cut:
        answer = await store.txn(Txn(then=(Range(prefix, is_prefix=True, after=items[-1].key),)))
        page = _page_in(answer.results)
        items += page.items
    return RangeResult(tuple(items), found.revision)


def _page_in(results: tuple[object, ...]) -> RangeResult:
    match results:
        case (RangeResult() as page,):
            return page
        case other:
            raise InvariantBroken("a-reply-fits-its-request", repr(other))
