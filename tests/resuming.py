"""A pytest plugin that lists each finished test in a file, and leaves out those listed there.

Each line holds the outcome, the seconds and the test's id. `scripts/soak.py` reads the file too.
"""

from pathlib import Path

import pytest


class Journal:
    def __init__(self, path, *, is_worker):
        self._path = path
        self._is_worker = is_worker
        lines = path.read_text().splitlines() if path.exists() else []
        self._earlier = {line.split(" ", 2)[2] for line in lines}
        self._reports = {}

    def pytest_collection_modifyitems(self, items):
        items[:] = [each for each in items if each.nodeid not in self._earlier]

    def pytest_runtest_logreport(self, report):
        if self._is_worker:  # The controller gets the same report.
            return
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when == "teardown":
            reports = self._reports.pop(report.nodeid)
            outcomes = {each.outcome for each in reports}
            outcome = next(each for each in ("failed", "skipped", "passed") if each in outcomes)
            took_s = sum(each.duration for each in reports)
            with self._path.open("a") as file:
                file.write(f"{outcome} {took_s:.1f} {report.nodeid}\n")

    def pytest_sessionfinish(self, session, exitstatus):
        if self._earlier and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK


def pytest_addoption(parser):
    parser.addoption("--journal", type=Path, required=True, help="The list of finished tests.")


def pytest_configure(config):
    is_worker = hasattr(config, "workerinput")
    config.pluginmanager.register(Journal(config.getoption("journal"), is_worker=is_worker))
