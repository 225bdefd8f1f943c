"""A stand-in for the system's resolver, for tests within one process."""

import socket
import threading
from collections import Counter

import pytest
from tests.polling import until

from primacy.net import names


class Resolver:
    def __init__(self):
        self.addresses: dict[str, list[str]] = {}
        """The look-up of any other name fails."""
        self.lookups: Counter[str] = Counter()
        self._gates: dict[str, threading.Event] = {}
        self._real = socket.getaddrinfo

    def silence(self, *hosts):
        """Look-ups of these hosts wait until `answer` is called."""
        self._gates |= {host: threading.Event() for host in hosts}

    def answer(self, *hosts):
        for host in hosts or list(self._gates):
            self._gates.pop(host).set()

    def getaddrinfo(self, host, *arguments, **options):
        if names.is_literal(host):
            return self._real(host, *arguments, **options)
        self.lookups[host] += 1
        if gate := self._gates.get(host):
            gate.wait()
        if host not in self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        found = (self._real(each, *arguments, **options) for each in self.addresses[host])
        return [entry for entries in found for entry in entries]


def forget_names(monkeypatch):
    monkeypatch.setattr("primacy.net.names._CACHE.names", kept := {})
    monkeypatch.setattr("primacy.net.names._CACHE.file", None)
    return kept


@pytest.fixture
def resolver(monkeypatch):
    """The process also starts without kept addresses."""
    made = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    kept = forget_names(monkeypatch)
    monkeypatch.setattr(
        names, "GRACE_S", 10.0
    )  # A busy machine must not look like a slow resolver.
    yield made
    made.answer()
    # A look-up that began later would ask the machine's name servers.
    until(lambda: not any(each.lookup for each in kept.values()), "all look-ups end")
