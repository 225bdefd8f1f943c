"""A cluster of release 0.5.0 takes the nodes' keys away from its database servers."""

import os
import shutil
from contextlib import closing

import psycopg
import pytest
from tests import servers
from tests.integration.security.high_rights import needs_root
from tests.integration.security.tls_clients import first_message, reply_to
from tests.integration.upgrade.installations import WITHIN_S, machine
from tests.polling import until

from primacy.config import load
from primacy.net.tls import Tls

__all__ = ["machine"]

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, needs_root]


def is_warned(machine):
    return "a key that opens the store" in str(machine.run("doctor", code=None)["findings"])


@pytest.mark.parametrize("release", ["0.5.0"])
def test_doctors_remedy_shuts_out_the_key_that_the_server_had(machine, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory("postgresql") / "bin"), prepend=os.pathsep)
    url = machine.up("postgresql", "--tls", "--set=router.mode=session")["url"]
    with closing(psycopg.connect(url, autocommit=True)) as db:
        db.execute("CREATE TABLE t AS SELECT 1 AS id")
    config = load(machine.config_path)
    copy, kept = config.state_dir("b") / "tls/server.pem", machine.home / "kept.pem"
    shutil.copy(copy, kept)

    def opens_consensus(pem):
        tls = Tls(config.node_tls("b").ca_file, str(pem))
        return bool(reply_to(config.ports("a")["peer_port"], first_message("peer_port", "b"), tls))

    machine.run("down")
    machine.upgrade()
    machine.run("up", "--timeout", WITHIN_S)
    until(lambda: is_warned(machine))
    machine.run("certs", "rotate", "--ca")
    assert (opens_consensus(kept), opens_consensus(copy), is_warned(machine)) == (True, False, True)
    machine.run("certs", "retire")
    until(lambda: not is_warned(machine) and not opens_consensus(kept))
    machine.healthy_primary()
    machine.run("switchover")
    with closing(psycopg.connect(url, autocommit=True)) as db:
        assert db.execute("INSERT INTO t VALUES (2)").rowcount == 1
