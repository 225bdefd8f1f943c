"""A primary whose packets are dropped."""

import os

import pytest
from tests import servers
from tests.demos import demo

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SERVER_WAKES_RECEIVER_S = 2.0


def test_a_seal_does_not_wait_for_the_receivers_blocked_acknowledgement(monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory("mysql") / "bin"), prepend=os.pathsep)
    code, answer, timeline = demo("--engine", "mysql", "--fault", "partition")
    assert code == 0, timeline[-3000:]
    assert answer["results"][0]["steps"]["sealing"] < SERVER_WAKES_RECEIVER_S
