"""A run of the server's test suite cannot pass without comparing the copies."""

import json
import sys
from dataclasses import asdict

import pytest
from tests.integration.suite import run
from tests.integration.suite.play import Result

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("verdicts", "status"),
    [
        ([], 1),
        ([("not run", 0)] * 40, 1),
        ([("not run", 1)] * 40, 1),
        ([("equal", 0)] * 40, 1),
        ([("equal", 500)] * 19 + [("not run", 0)] * 21, 1),
        ([("equal", 1)] * 34 + [("not run", 0)] * 6, 0),
    ],
)
def test_run_that_compares_too_few_files_fails(verdicts, status, tmp_path, monkeypatch):
    path = tmp_path / "results.jsonl"
    results = [
        Result(f"file{number}", verdict, comparisons=count)
        for number, (verdict, count) in enumerate(verdicts)
    ]
    path.write_text("\n".join(json.dumps(asdict(each)) for each in results))
    monkeypatch.setattr(sys, "argv", ["run", "mariadb", "--count=0", f"--results={path}"])
    monkeypatch.setattr("os.geteuid", lambda: 0)  # No file is played, so no sandbox is needed.
    monkeypatch.setattr("os.umask", lambda _: 0)
    assert run.main() == status
