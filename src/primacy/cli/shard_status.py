"""Shows the status of a sharded database, for `primacy status` and `primacy shard status`."""

from contextlib import suppress

from rich.console import Group, RenderableType
from rich.text import Text

from primacy.cli.access import ClusterAccess, StoreAccess
from primacy.cli.format import printable, table
from primacy.errors import NotFound, Unavailable
from primacy.sharding.status import Status, read_status


async def stored_shard_status(access: ClusterAccess) -> Status | None:
    """The status as the cluster's store has it, if that store holds a shard map."""
    if isinstance(access, StoreAccess):
        with suppress(NotFound, Unavailable):
            return await read_status(access.desk.store)
    return None


def drawn_shards(status: Status) -> Group:
    parts: list[RenderableType] = [
        Text(
            f"sharded {status.engine} database: map version {status.version},"
            f" jobs: {len(status.jobs)}, in doubt: {len({each.id for each in status.in_doubt})}"
        )
    ]
    for section in status.sections():
        if section.rows:
            parts += [Text(), table(section.columns, section.rows, title=section.title)]
    problems = [Text(f"! {printable(each)}", style="bold yellow") for each in status.problems]
    return Group(*parts, *problems)
