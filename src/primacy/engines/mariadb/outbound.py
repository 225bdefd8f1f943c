"""Finds and turns off what would let a copy of MariaDB or MySQL data act outside itself.

A cluster that starts from a copy of production data should not repeat the original's work. Here
that means its scheduled events, and its replication from other servers. In the result, `active`
lists what would run in the new cluster, and `dropped` what would not.

A temporary server without a network does the work. Replication channels never reach a new cluster,
so they are only listed. All functions block.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from primacy.engines.mariadb.backup.restorer import MariaDbRestorer
from primacy.engines.mariadb.connection import Connection, is_mariadb, rows
from primacy.engines.mariadb.event_scheduler import set_states
from primacy.engines.mariadb.event_states import ScheduledEvent, read_events
from primacy.engines.mariadb.seed import remove_history
from primacy.engines.seed import Outbound, Report
from primacy.errors import PrimacyError, Rejected
from primacy.runtime.files import sync_tree

# The lines of a `master.info` file, counted from 0.
_HOST_LINE = 3
_PORT_LINE = 6


def find_outbound(restorer: MariaDbRestorer, data: Path, report: Report) -> Outbound:
    """List the events that are not disabled, and the sources from which the server replicated."""
    outbound = Outbound()
    sources = _sources_in_files(data)
    report("looking for scheduled events")
    try:
        with _connected(restorer, data) as sql:
            _list_events(sql, outbound)
            if not is_mariadb(sql):
                channels = rows(sql, "SELECT Host, Port FROM mysql.slave_master_info")
                sources += [f"{row['Host']}:{row['Port']}" for row in channels]
    except PrimacyError as error:
        outbound.active.append(f"any scheduled events, which cannot be listed: {error.what}")
    outbound.dropped += [f"the replication from {each}" for each in sorted(sources)]
    return outbound


def isolate(restorer: MariaDbRestorer, data: Path, report: Report) -> None:
    """Disable every event, so that none runs even if the event scheduler is turned on."""
    report("disabling scheduled events")
    with _connected(restorer, data) as sql:
        set_states(sql, dict.fromkeys(_runnable_events(sql), False))
        remaining = _runnable_events(sql)
    if remaining:
        raise Rejected(
            f"the server refuses to disable the event {_name(remaining[0])}",
            hint="Drop it in a copy of the data, and start from that copy.",
        )


def _list_events(sql: Connection, outbound: Outbound) -> None:
    """Add each event to `active` or `dropped`.

    The data of a replica does not show which events its primary ran, unless a cluster has recorded
    that.
    """
    has_record = read_events(sql)[1] is not None
    for each in _runnable_events(sql):
        if each.status == "ENABLED" or has_record:
            outbound.active.append(f"the event {_name(each)}")
        else:
            outbound.dropped.append(f"the event {_name(each)}, which stays off as on the replica")


def _runnable_events(sql: Connection) -> list[ScheduledEvent]:
    """Return the enabled events, and those that are disabled only because they were replicated."""
    return [each for each in read_events(sql)[0].events if each.status != "DISABLED"]


def _name(event: ScheduledEvent) -> str:
    return f"{event.schema}.{event.name}"


def _sources_in_files(data: Path) -> list[str]:
    """Return the source of each of MariaDB's channels, each of which has a file."""
    files = (path.read_text(errors="replace").split("\n") for path in data.glob("master*.info"))
    complete = (lines for lines in files if len(lines) > _PORT_LINE and lines[_HOST_LINE])
    return [f"{lines[_HOST_LINE]}:{lines[_PORT_LINE]}" for lines in complete]


def _version_of(data: Path) -> str:
    """Return the newest version that has initialised or upgraded the data, if that is recorded."""
    records = (*data.glob("*_upgrade_info"), *data.glob("mysql_upgrade_history"))
    text = " ".join(path.read_text(errors="replace") for path in records)
    versions = re.findall(r"\b\d{1,4}\.\d{1,4}\.\d{1,4}\b", text)
    return max(versions, key=lambda each: list(map(int, each.split("."))), default="")


@contextmanager
def _connected(restorer: MariaDbRestorer, data: Path) -> Iterator[Connection]:
    """Run a temporary server on `data`, and yield a connection. The data is synced afterwards."""
    remove_history(data)
    try:
        with restorer.configured_server(data.absolute(), _version_of(data)) as server:
            yield server.sql
    finally:
        remove_history(data)
        sync_tree(data)
