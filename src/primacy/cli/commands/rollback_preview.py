"""Tells what `primacy upgrade --rollback` discards, before it does so."""

from typing import Any

from primacy.cli.commands.restore_in_place import discard_lines, discards
from primacy.cli.format import printable
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.cluster.restore import read_view
from primacy.config import Config
from primacy.coordination.jobs import Jobs, Report
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.node.store.access import store_of
from primacy.operations.restore.request import preview_rollback
from primacy.replication.records import NODES_PREFIX, UNLOGGED_CONTENTS, NodeStatus


async def show_discards(config: Config, show: Report) -> dict[str, Any] | None:
    """Return the list as JSON, if there is one. Nothing here can keep a rollback from starting."""
    async with store_of(config) as store:
        view = await read_view(store)
        # There is nothing to roll back to unless a replica still has the old version.
        if view.upgrade is None or not view.upgrade.holds:
            return None
        reason = "the cluster has no archive"
        try:
            if config.backup.url:
                preview = await preview_rollback(Jobs(store, SystemClock()), progress_printer())
                for line in discard_lines(preview):
                    show(printable(line))
                return discards(preview)
        except PrimacyError as error:
            reason = error.what
        show(
            printable(
                f"This discards every write since the upgrade. They cannot be listed: {reason}."
            )
        )
        show("It also empties all unlogged tables.")
        if view.primary is not None:
            status, _ = await read(store, NODES_PREFIX + view.primary.node, NodeStatus)
            for each in status.local_objects if status else ():
                if each.kind == UNLOGGED_CONTENTS:
                    show(printable(f"  {each.name}"))
    return None
