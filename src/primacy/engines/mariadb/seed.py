"""Checks and copies the MariaDB or MySQL data directory from which a new cluster starts."""

import fcntl
from contextlib import ExitStack
from pathlib import Path

from primacy.engines.seed import Report, copy_tree
from primacy.errors import Rejected

_SYSTEM_TABLES = {"mariadb": "mysql/global_priv.frm", "mysql": "mysql.ibd"}
_LOCKED_BY_SERVER = ("ibdata1", "aria_log_control")
_HISTORY = ("*." + "[0-9]" * 6, "*.idx", "*.index", "*.state", "*.info", "*.pid", "*.cnf")
"""Binary and relay logs, replication settings and the old server's identity."""


def copy_seed(engine: str, source: Path, target: Path, report: Report) -> None:
    """Raises `Rejected` unless `source` is a data directory that no server is using."""
    hint = "Give the data directory of a server that was shut down cleanly, or a prepared backup."
    if not (source / _SYSTEM_TABLES[engine]).is_file():
        raise Rejected(f"{source} is not a data directory of the {engine} engine", hint=hint)
    if any(source.glob("*/*.isl")):
        raise Rejected(
            f"{source} has tables in other directories", hint="Move them in, or load a dump."
        )
    with ExitStack() as stack:
        for path in filter(Path.exists, map(source.joinpath, _LOCKED_BY_SERVER)):
            try:
                fcntl.lockf(stack.enter_context(path.open("rb")), fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise Rejected(f"a server is running in {source}", hint=hint) from error
    copy_tree(source, target, report=report)


def remove_history(directory: Path) -> None:
    for pattern in _HISTORY:
        for path in directory.glob(pattern):
            path.unlink()
