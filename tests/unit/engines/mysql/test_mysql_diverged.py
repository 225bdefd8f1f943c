"""Saving diverged transactions, with a script in place of mysqlbinlog."""

import asyncio
from types import SimpleNamespace

import pytest

from primacy.engines.mariadb.diverged import SQL_NAME
from primacy.engines.mysql.diverged import _save
from primacy.errors import Unavailable
from primacy.replication.gtid import GtidSet


def test_only_a_damaged_log_excuses_a_failure_of_mysqlbinlog(tmp_path):
    program, folder = tmp_path / "mysqlbinlog", tmp_path / "saved"
    folder.mkdir()
    program.write_text("#!/bin/sh\necho BEGIN; echo 'No space left' >&2; exit 1\n")
    program.chmod(0o700)
    settings = SimpleNamespace(owner=None, installed=SimpleNamespace(binlog=str(program)))
    with pytest.raises(Unavailable, match="No space left"):
        asyncio.run(_save(settings, [], GtidSet(), folder, is_whole=True))
    asyncio.run(_save(settings, [], GtidSet(), folder, is_whole=False))
    assert (folder / SQL_NAME).read_text() == "BEGIN\n"
