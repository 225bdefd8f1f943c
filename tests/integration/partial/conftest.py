"""The options of these tests, their shared cluster, and the table of the pauses they measure."""

from contextlib import ExitStack

import pytest
from tests import servers
from tests.integration.partial import testbed
from tests.loops import why_no_loop

from primacy.local.network import why_no_namespaces

LEASE_S = 8.0  # Long enough for a busy machine.


def pytest_addoption(parser):
    parser.addoption("--lease", type=float, default=LEASE_S, help="The lease, in seconds.")
    parser.addoption("--idle", action="store_true", help="Begin each fault on an idle cluster.")
    parser.addoption(
        "--within",
        type=float,
        default=120.0,
        help="Seconds to wait for writes and for `status` during a partial failure.",
    )


@pytest.fixture(scope="module")
def bed_for(pytestconfig, tmp_path_factory):
    """Returns an engine's cluster, which is kept for the next test unless it failed to heal."""
    servers.directory("network")
    if reason := why_no_namespaces() or why_no_loop():
        pytest.skip(f"unavailable: no namespaces or loop devices: {reason}")
    beds = {}

    def bed_for(engine: str, *, has_default_lease: bool = False) -> testbed.Testbed:
        lease_s = None if has_default_lease else pytestconfig.getoption("lease")
        key = engine, lease_s
        if key not in beds or not beds[key].is_healthy:
            beds.clear()
            stack.close()
            if engine != "sqlite":
                servers.directory(engine)
            logs = tmp_path_factory.mktemp(engine)
            beds[key] = stack.enter_context(testbed.running(engine, lease_s, logs))
        return beds[key]

    with ExitStack() as stack:
        yield bed_for


def pytest_terminal_summary(terminalreporter):
    cells = {}
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    for report in sorted(reports, key=lambda each: getattr(each, "start", 0)):
        if pauses := dict(getattr(report, "user_properties", ())).get("pauses"):
            fault, column, text = pauses
            cells[fault, column] = text if report.passed else f"{text}, failed"
    if not cells:
        return
    columns = list(dict.fromkeys(column for _, column in cells))
    rows = [["Fault", *columns], ["---"] * (1 + len(columns))]
    for fault in dict.fromkeys(fault for fault, _ in cells):
        rows.append([f"`{fault}`", *(cells.get((fault, column), "-") for column in columns)])
    terminalreporter.section(
        "longest pause in seconds: other hosts' clients (faulty host's client)"
    )
    for row in rows:
        terminalreporter.line(f"| {' | '.join(row)} |")
