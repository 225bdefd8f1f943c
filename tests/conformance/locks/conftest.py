"""Provides the coordination services to the lock tests."""

from tests.coordination_services import services  # noqa: F401 - a fixture.
