"""Runs mariadb-upgrade, which brings the system tables to the version of the running server."""

import os
import tempfile
from pathlib import Path

from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.config_file import quoted
from primacy.engines.mariadb.settings import Programs
from primacy.engines.programs import Owner, run_blocking


def upgrade_tables(
    programs: Programs, account: Login, socket: Path, data: Path, owner: Owner = None
) -> None:
    """Nothing is written to the binary log, since each server upgrades itself. Blocks."""
    with tempfile.TemporaryDirectory(prefix="primacy-") as folder:
        options = Path(folder, "client.cnf")
        values = {"user": account.user, "password": account.password, "socket": str(socket)}
        options.write_text("[client]\n" + "".join(f"{k}={quoted(v)}\n" for k, v in values.items()))
        if owner is not None:
            os.chown(options, *owner)
            os.chown(folder, *owner)
        argv = [programs.upgrade, f"--defaults-file={options}", "--skip-write-binlog"]
        run_blocking([*argv, "--force", f"--tmpdir={folder}"], Path(folder), owner=owner)
    # The program records the new version in this file, which must belong to the server's user.
    info = data.stat()
    for path in data.glob("*_upgrade_info"):
        os.lchown(path, info.st_uid, info.st_gid)
