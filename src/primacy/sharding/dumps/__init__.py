"""Compares the catalogs of shards by their engines' own dumps, and makes them equal.

The catalog is everything that decides what a statement does or who may run it. The first shard has
the original. `base.py` defines what an engine supplies.

A `Difference` has the first shard's entry as `wanted` and the other shard's as `actual`, either of
which may be missing. An entry `is_right` if it is a role, an owner or a privilege.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pkgutil import resolve_name

from primacy.errors import Rejected
from primacy.sharding.dumps.base import Difference, Dump, Step, in_order
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.model import Shard
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import open_session

THREADS_MAX = 8
SHOWN_STATEMENTS_MAX = 200
SHOWN_DIFFERENCES_MAX = 5
COPY_ROUNDS = 3
"""Creating an object can cause another difference, such as a privilege that it gets by default."""


@contextmanager
def dumped(
    url: ShardedUrl, shards: Iterable[Shard], timeout_s: float = 30.0
) -> Iterator[dict[str, Dump]]:
    """Read the catalogs of the shards in parallel, each over a connection of its own."""
    dump_class: type[Dump] = resolve_name(DIALECTS[url.engine].dump)
    with ExitStack() as sessions:
        dumps = {}
        for shard in shards:
            address = url.shard_url(shard)
            session = sessions.enter_context(open_session(address, timeout_s=timeout_s))
            dumps[shard.name] = dump_class(shard.name, session, address)
        with ThreadPoolExecutor(THREADS_MAX) as pool:
            list(pool.map(dump_class.read, dumps.values()))
        yield dumps


def differences(dumps: Mapping[str, Dump]) -> list[Difference]:
    """How each shard differs from the first in `dumps`."""
    original, *copies = dumps.values()
    return [each for copy in copies for each in copy.compare(original)]


def described(differing: list[Difference]) -> list[str]:
    """One line for each difference, without those that follow from a missing object."""
    absent = {(each.shard, each.label) for each in differing if not (each.wanted and each.actual)}
    lines = (str(each) for each in differing if (each.shard, each.entry.part_of) not in absent)
    return list(dict.fromkeys(lines))


def drift_error(lines: list[str], hint: str) -> Rejected:
    more = len(lines) - SHOWN_DIFFERENCES_MAX
    shown = "; ".join(lines[:SHOWN_DIFFERENCES_MAX]) + (f"; and {more} more" if more > 0 else "")
    return Rejected(f"the schemas of the shards differ: {shown}", hint=hint)


def copy_catalog(original: Dump, new: Dump, report: Callable[[str], None]) -> None:
    """Give a new shard what it lacks, and the same owners and privileges. Safe to repeat."""
    for _ in range(COPY_ROUNDS):
        if not (differing := new.compare(original)):
            return
        if conflicting := [each for each in differing if each.actual and not each.entry.is_right]:
            hint = f"Drop these objects on {new.shard}, or add an empty database instead."
            raise drift_error(described(conflicting), hint)
        steps = in_order(differing)
        _run_each(new, [step for step in steps if step.is_for_roles], report)
        _run_each(new, [step for step in steps if not step.is_for_roles], report)
        new.read()
    check_effect(new, new.compare(original))


def check_effect(dump: Dump, remaining: list[Difference]) -> None:
    """Raise `Rejected` if rights still differ after their statements have run without an error.

    PostgreSQL only warns of a GRANT or REVOKE on an object that the user does not own.
    """
    if steps := in_order([each for each in remaining if each.entry.is_right]):
        raise needs_administrator(dump, steps, Rejected("its statements had no effect", hint=""))


def _run_each(dump: Dump, steps: list[Step], report: Callable[[str], None]) -> None:
    """Run each step in its own transaction, and raise at the end if any has failed.

    What succeeds is kept, so that an administrator has to run only the rest.
    """
    failures: list[tuple[Step, Rejected]] = []
    for number, step in enumerate(steps):
        report(f"{dump.shard}: copied {number:,} of {len(steps):,} parts of the catalog")
        try:
            dump.run([step])
        except Rejected as error:
            failures.append((step, error))
    if failures:
        raise needs_administrator(dump, [step for step, _ in failures], failures[0][1])


def needs_administrator(dump: Dump, steps: list[Step], cause: Rejected) -> Rejected:
    statements = [f"{sql};" for step in steps for sql in step.statements]
    if (more := len(statements) - SHOWN_STATEMENTS_MAX) > 0:
        statements[SHOWN_STATEMENTS_MAX:] = [f"-- {more:,} more are shown the next time."]
    return Rejected(
        f"the registered user cannot make the catalog of {dump.shard} equal to the first shard's:"
        f" {cause.what}",
        hint=f"Run these statements in the database of {dump.shard} as an administrator, and then"
        " repeat the command:\n" + "\n".join(statements),
    )
