"""Runs a test on each of the server engines."""

import os

import pytest
from tests import servers

ENGINES = ("postgresql", "mariadb", "mysql")


@pytest.fixture(params=ENGINES)
def engine(request, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(request.param) / "bin"), prepend=os.pathsep)
    return request.param.partition("-")[0]
