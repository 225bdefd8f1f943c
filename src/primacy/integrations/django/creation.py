"""Test databases for Django's test runner.

A cluster holds one database, so each test database is a temporary one-node cluster. The configured
cluster is never contacted.
"""

import atexit
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path
from typing import Any

from django.db.backends.base.creation import BaseDatabaseCreation

import primacy
from primacy import driver

TEST_MARK = "#test"
"""Ends the URL of a test database, to which the configured login and options do not apply."""

_LIMITS = {"transaction_idle_s": 3600, "transaction_total_s": 3600}
"""The server's time limits are raised, because a TestCase class runs in one transaction."""


class DatabaseCreation(BaseDatabaseCreation):
    _kept_in: Path | None = None
    """With `--keepdb`, the directory in which the cluster outlasts the run."""

    @cached_property
    def _clusters(self) -> ExitStack:
        stack = ExitStack()
        atexit.register(stack.close)
        return stack

    @cached_property
    def _url(self) -> str:
        return self._start(self._kept_in)

    def _start(self, directory: Path | None) -> str:
        sqlite = _LIMITS | self.connection.settings_dict["TEST"].get("SQLITE", {})
        settings = {"cluster": {"lease_ttl_s": 30}, "sqlite": sqlite}
        cluster = primacy.local_cluster(
            directory=directory, nodes=1, partitions=False, settings=settings
        )
        return self._clusters.enter_context(cluster).url + TEST_MARK

    def create_test_db(self, *args: Any, **options: Any) -> Any:
        if options.get("keepdb"):
            self._kept_in = Path(f".primacy-test-{self.connection.alias}")
        return super().create_test_db(*args, **options)

    def test_db_signature(self) -> tuple[str, ...]:
        settings = self.connection.settings_dict
        return (settings["NAME"], settings["HOST"], str(settings["PORT"]))

    def _get_test_db_name(self) -> str:
        return self._url

    def _create_test_db(self, *_: Any, **__: Any) -> str:
        return self._url

    def _clone_test_db(self, suffix: str, *_: Any, **__: Any) -> None:
        """For `--parallel`, start another cluster and load a dump of the test database into it."""
        url = self._start(None)
        self.connection.settings_dict["TEST"].setdefault("CLONES", {})[str(suffix)] = url
        with closing(driver.connect(self._url)) as source, closing(driver.connect(url)) as clone:
            clone.executescript("\n".join(source.iterdump()))

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        settings = self.connection.settings_dict
        return {**settings, "NAME": settings["TEST"]["CLONES"][str(suffix)]}

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        if test_database_name == self._url:
            self._clusters.close()
            del self._url
