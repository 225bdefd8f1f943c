"""Builds a server's status, with chosen changes."""

from primacy.engines.mariadb.errant import Author
from primacy.engines.mariadb.observe import Status, Upstream
from primacy.model import NodeId


def upstream(io_running: str) -> Upstream:
    return Upstream(
        host="127.0.0.1",
        port=3306,
        user="primacy_repl_c",
        io_running=io_running,
        sql_running="Yes",
        io_state="Waiting for master to send event",
        read_to="binlog.000001:4096",
        received_text="0-1-10",
        io_error_code=0,
        io_error="",
        sql_error_code=0,
        sql_error="",
    )


def status(io_running: str, *, in_effect: bool, switch: bool) -> Status:
    return Status(
        logged_text="0-1-10",
        replicated_text="0-1-10",
        author=Author(NodeId("c"), 3),
        written=(),
        is_read_only=True,
        epochs=(),
        lacks_tables=False,
        heartbeat=0,
        upstream=upstream(io_running),
        receivers={},
        unknown_replicas=frozenset(),
        excluded=frozenset(),
        sends_semi_sync=False,
        acknowledging_count=0,
        waiting_commits=0,
        acknowledges=in_effect,
        acknowledges_next=switch,
    )
