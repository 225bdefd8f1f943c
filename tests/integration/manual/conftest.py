"""Provides readers of pages, and counts the blocks that ran and those that are marked."""

from contextlib import ExitStack, closing

import pytest
from tests import servers
from tests.integration.manual import sandbox
from tests.integration.manual.blocks import blocks_of
from tests.integration.manual.reader import Reader


@pytest.fixture
def reader_of(tmp_path, request):
    servers.directory("network")
    if not sandbox.is_available():
        pytest.skip("unavailable: creating namespaces needs root")

    def reader_of(page, venv, blocks=None):
        box = stack.enter_context(closing(sandbox.Sandbox(venv, tmp_path / "work")))
        reader = Reader(page, blocks or blocks_of(page), box)
        stack.callback(record, reader)
        return reader

    def record(reader):
        marked = [f"{block.place}: {block.why_not_run}" for block in reader.not_run]
        request.node.user_properties.append(("blocks", (reader.run_count, marked)))

    with ExitStack() as stack:
        yield reader_of


def pytest_terminal_summary(terminalreporter):
    counts = [
        value
        for report in terminalreporter.getreports("")
        for name, value in getattr(report, "user_properties", [])
        if name == "blocks" and "::test_examples_of_page" in report.nodeid
    ]
    if counts:
        marked = [line for _, lines in counts for line in lines]
        terminalreporter.section("the manual's examples")
        for line in marked:
            terminalreporter.line(f"not run: {line}")
        ran = sum(count for count, _ in counts)
        terminalreporter.line(f"{ran} blocks ran in {len(counts)} parts; {len(marked)} are marked")
