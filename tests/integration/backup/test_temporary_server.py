"""The errors that a restore expects from its temporary MariaDB server do not end it."""

import subprocess
from contextlib import closing, nullcontext

import pytest
from tests import servers
from tests.polling import until

from primacy.engines.mariadb.backup.restorer import MariaDbRestorer
from primacy.engines.mariadb.backup.scratch import ScratchServer
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.settings import Programs
from primacy.verification.statements.restored import judge

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    directory = tmp_path_factory.mktemp("data")
    install = servers.program("mariadb", "mariadb-install-db")
    subprocess.run([install, "--no-defaults", f"--datadir={directory}"], check=True)
    return directory


def test_setting_that_the_server_refuses_is_reported(data):
    values = {"innodb_ft_min_token_size": "17"}  # It is read-only, and at most 16.
    scratch = ScratchServer(programs=Programs(), options=(), values=values, configured=None)
    with scratch.running(data) as server:
        assert server.unmet == values


def test_prepared_transaction_without_changes_is_rolled_back(data, monkeypatch):
    restorer = MariaDbRestorer(Programs(), judge=judge)
    scratch = ScratchServer(programs=Programs(), options=(), values={}, configured=None)
    with scratch.running(data) as server:
        with closing(server.connect()) as client:
            for step in ("START", "END", "PREPARE"):
                rows(client, f"XA {step} 'own-1'")
        until(lambda: len(rows(server.sql, "SHOW PROCESSLIST")) == 1, "the client's end")
        assert rows(server.sql, "XA RECOVER")
        # A restart would discard this transaction.
        monkeypatch.setattr(restorer, "_server", lambda _: nullcontext(server))
        assert restorer.roll_back_prepared(data, "own-") == ()
