"""Leaves only those rows of a query with FOR UPDATE and LIMIT locked that PostgreSQL would.

Each shard has to lock as many rows as the whole page has, since all of them might be its own. It
does so under a savepoint. Once the merge has shown its *share*, a shard with too many rows releases
all and locks its share again. If another transaction has changed those meanwhile, all start over.

InnoDB cannot release row locks, but one server also keeps those of the rows that it has passed.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from operator import itemgetter

from primacy.driver.exceptions import Conflict
from primacy.sharding.query.api import Request, Result
from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.merge import Merge

ATTEMPTS_MAX = 200


class PageLocks:
    """One execution of such a query, inside a transaction."""

    def __init__(self, run: Run, merge: Merge, *, is_volatile: bool) -> None:
        self._run = run
        self._merge = merge
        self._is_volatile = is_volatile
        self._start, self._stop = merge.source.page.bind(run)
        self._shards = sorted(merge.source.shards(run))
        self._results: dict[str, Result] = {}

    def lock(self, settle: Callable[[Callable[[], Result]], object]) -> Result:
        """`settle` runs the query with the function that it is given, as often as it needs to."""
        for _ in range(ATTEMPTS_MAX):
            settle(self._execute)
            if self._release_surplus():
                self._run.shards.write(_commands("RELEASE", self._shards))
                return self._merged()
            self._run.shards.write(_commands("ROLLBACK TO", self._shards))
        raise Conflict("other transactions keep taking the rows to be locked", hint="Try again.")

    def _execute(self) -> Result:
        for shard in self._shards:
            self._lock_on(shard, self._stop)
        return self._merged()

    def _lock_on(self, shard: str, count: int) -> None:
        """The savepoints are not set first, since a later shard's joining limits the waits."""
        run, source = self._run, self._merge.source
        run.values[source.page.marker] = count
        before = [] if shard in self._results else _commands("SAVEPOINT", [shard])
        *_, result = run.shards.write(before + source.statement.requests(run, [shard]))
        self._results[shard] = Result(result.description, list(result.rows))

    def _merged(self) -> Result:
        return self._merge.merged([*self._results.values()], self._start, self._stop, is_small=True)

    def _release_surplus(self) -> bool:
        """Return whether each shard then has its share, with the same sort keys as before."""
        keys = {shard: self._keys(shard) for shard in self._shards}
        terms = self._merge.terms
        merged = heapq.merge(
            *([(key, shard) for key in each] for shard, each in keys.items()),
            key=itemgetter(0),
            reverse=bool(terms) and terms[0].is_descending,
        )
        shares = Counter(shard for _, shard in islice(merged, self._stop))
        released: list[str] = []
        for shard in self._shards:
            # To wait for rows while holding those of a later shard could deadlock.
            if len(keys[shard]) > shares[shard] or any(shares[each] for each in released):
                released.append(shard)
        self._run.shards.write(_commands("ROLLBACK TO", released))
        for shard in released:
            self._results[shard].rows = []
            if shares[shard]:
                self._lock_on(shard, shares[shard])
            found, wanted = self._keys(shard), keys[shard][: shares[shard]]
            if len(found) != len(wanted) or (found != wanted and not self._is_volatile):
                return False
        return True

    def _keys(self, shard: str) -> list[object]:
        return list(map(self._merge.key, self._results[shard].rows))


def _commands(verb: str, shards: Iterable[str]) -> list[Request]:
    return [Request(shard, f"{verb} primacy_page") for shard in shards]
