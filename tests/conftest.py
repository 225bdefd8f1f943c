"""Runs `async def` tests, chooses each test's tier, and keeps CI from skipping tests unnoticed."""

import asyncio
import gc
import inspect
import os

import pytest

ASYNC_TEST_WITHIN_S = 300.0
RELEASE_TEST_WITHIN_S = 3600.0
SOAK_TEST_WITHIN_S = 2 * 3600.0
LARGE_MODEL_WITHIN_S = 24 * 3600.0
# How the reason for a skip begins if the machine lacks a program, a device or a commit.
UNAVAILABLE = ("unavailable: ", "could not import ")
# These depend on the kernel, so no installation can provide them.
OPTIONAL_IN_CI = ("Landlock", "cgroup v2")

# These support modules hold the assertions of tests, whose failures should show the values.
pytest.register_assert_rewrite(
    "tests.integration.adoption.adopting",
    "tests.integration.mariadb.ack_relay_cases",
    "tests.integration.mariadb.acknowledgement_cases",
    "tests.integration.mariadb.administration_cases",
    "tests.integration.mariadb.mistake_cases",
    "tests.integration.mariadb.statement_cases",
    "tests.integration.mariadb.waiting_commits",
    "tests.integration.upgrade.installations",
    "tests.unit.coordination.members",
)


class Folder(pytest.Package):
    """A folder of tests, whose fixtures of the scope "package" end with its last test.

    Without an `__init__.py`, pytest would keep them, and their servers, for the whole session.
    """

    def setup(self):
        """There is no `__init__.py` to import."""


def pytest_collect_directory(path, parent):
    return Folder.from_parent(parent, path=path)


def applies(item):
    """Whether the markers `only_on` and `not_on` allow the parameters of a test."""

    def matches(marker):
        return any(value in marker.args for value in item.callspec.params.values())

    is_wanted = all(map(matches, item.iter_markers("only_on")))
    return is_wanted and not any(map(matches, item.iter_markers("not_on")))


def is_chosen_for_release(item):
    """Whether a marker `release_on` names only values that are among the test's parameters."""
    values = list(item.callspec.params.values()) if hasattr(item, "callspec") else []
    return any(all(each in values for each in it.args) for it in item.iter_markers("release_on"))


def pytest_collection_modifyitems(items):
    items[:] = filter(applies, items)
    for item in items:
        if item.get_closest_marker("mariadb"):
            item.add_marker(pytest.mark.servers)
        marker = item.get_closest_marker("soak_on")
        if marker and any(value in marker.args for value in item.callspec.params.values()):
            item.add_marker(pytest.mark.soak)
        if item.get_closest_marker("soak") and is_chosen_for_release(item):
            item.add_marker(pytest.mark.release)
        if item.get_closest_marker("release"):
            item.add_marker(pytest.mark.soak)
        if timeout_s := longer_timeout_s(item):
            item.add_marker(pytest.mark.timeout(timeout_s))


def longer_timeout_s(item):
    """Return the limit for a long test, or None for one that keeps that of `pyproject.toml`."""
    markers = {marker.name for marker in item.iter_markers()}
    if "spec" in markers and os.environ.get("SPEC_BOUNDS") == "soak":
        return LARGE_MODEL_WITHIN_S
    if "soak" in markers and "release" not in markers:
        return SOAK_TEST_WITHIN_S
    return RELEASE_TEST_WITHIN_S if markers & {"release", "spec"} else None


def fail_if_ci_lacks_something(report):
    if os.environ.get("CI") == "true" and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason.startswith(UNAVAILABLE) and not any(each in reason for each in OPTIONAL_IN_CI):
            report.outcome, report.longrepr = "failed", f"CI must not skip this test: {reason}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return fail_if_ci_lacks_something((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_ci_lacks_something((yield))


def pytest_collection():
    """Garbage collection would double the time that it takes to import the tests."""
    gc.disable()


def pytest_collection_finish():
    """The imported modules stay, so later collections need not examine them."""
    gc.freeze()
    gc.enable()


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_protocol(item):
    """Collect the sockets that a test may leak while its filter applies, not in a later test."""
    result = yield
    if any("ResourceWarning" in mark.args[0] for mark in item.iter_markers("filterwarnings")):
        gc.collect()
    return result


@pytest.fixture(scope="session", autouse=True)
def _late_connections():
    """Close a connection whose listener closes while asyncio is accepting it.

    That takes two turns of the loop. In the first, asyncio would fail an assertion and leave the
    socket to the garbage collector. In the second, it would give the connection to an owner that
    has just closed all others. A program exits then, but here the warning would fail a test.
    """
    loop_type = asyncio.selector_events.BaseSelectorEventLoop
    accept = loop_type._accept_connection2  # noqa: SLF001 - asyncio has no hook for this.

    async def accept_or_close(loop, factory, connection, *arguments, **options):
        server = arguments[2]
        if not server.sockets:
            connection.close()
            return
        try:
            await accept(loop, factory, connection, *arguments, **options)
        finally:
            transport = loop._transports.get(connection.fileno())  # noqa: SLF001 - the same.
            if transport is not None and not server.sockets:
                transport.abort()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop_type, "_accept_connection2", accept_or_close)
        yield


@pytest.fixture(scope="module", autouse=True)
def _garbage():
    """Warn of a file's leaked sockets under its own name and filters, and not in a later file."""
    yield
    gc.collect()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run the test in the `asyncio.Runner` among its fixtures, or else in a new event loop."""
    test, fixtures = pyfuncitem.obj, pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test):
        return None

    async def bounded():
        async with asyncio.timeout(ASYNC_TEST_WITHIN_S):
            await test(**{name: fixtures[name] for name in inspect.signature(test).parameters})

    runners = (each.run for each in fixtures.values() if isinstance(each, asyncio.Runner))
    next(runners, asyncio.run)(bounded())
    return True


@pytest.fixture(scope="session", autouse=True)
def _router_processes():
    """With ROUTER_PROCESSES=3, the routers of the tests' local clusters have three processes."""
    with pytest.MonkeyPatch.context() as patch:
        if count := os.environ.get("ROUTER_PROCESSES"):
            patch.setattr("primacy.local.options.ROUTER_PROCESSES", int(count))
        yield


@pytest.fixture
def own_loop():
    """The event loop of one test, for fixtures that run coroutines before or after it."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(scope="session")
def shared_loop():
    """The event loop of fixtures that outlive a test. It runs only during their tests."""
    with asyncio.Runner() as runner:
        yield runner
