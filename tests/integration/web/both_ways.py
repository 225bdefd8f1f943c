"""Runs an operation over HTTP or through the store."""

from tests.integration.web.conftest import (
    CAPABILITIES,
    ROSTER,
    Served,
)

from primacy.cli.access import ClusterAccess, HttpAccess, StoreAccess
from primacy.cli.remote import ApiClient
from primacy.clock import SystemClock
from primacy.cluster.control.requests import ControlContext


def by_http(served: Served, token: str | None = None) -> ClusterAccess:
    return HttpAccess(ApiClient(served.url, token))


def by_store(served: Served) -> ClusterAccess:
    singles = dict.fromkeys(ROSTER.members, served.store)
    return StoreAccess(ControlContext(served.store, ROSTER, SystemClock(), singles), CAPABILITIES)
