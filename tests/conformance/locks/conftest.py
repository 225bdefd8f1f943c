"""Provides the coordination services to the lock tests."""

import secrets

import pytest
from tests.coordination_services import services  # noqa: F401 - a fixture.


@pytest.fixture
def service(request, services):  # noqa: F811 - as above.
    return services(getattr(request, "param", "embedded"))


@pytest.fixture
def name():
    return "job-" + secrets.token_hex(4)
