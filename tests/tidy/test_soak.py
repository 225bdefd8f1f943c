"""The soak report resumes after an interruption, and knows which results still hold."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/soak.py"
MAKEFILE = """
soak-%:
\t@echo $* $(ARGS) >> ran
\t@test ! -e interrupt-$* || kill -INT $$(cut -d ' ' -f 4 /proc/$$PPID/stat)
\t@test ! -e fail-$*
\t@echo "3 passed, 1 skipped in 0.5s"
\t@test ! -e printed || { cat printed; false; }
servers:
"""
# A process that is started in the background ignores SIGINT.
RUN = f"""import runpy, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
runpy.run_path({str(SCRIPT)!r}, run_name="__main__")"""


@pytest.fixture
def soak(tmp_path, monkeypatch):
    for name in ("MAKEFLAGS", "ARGS"):  # They come from the `make` that runs these tests.
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "tests/unit/test_one.py").write_text("pytestmark = pytest.mark.soak")

    def run(*arguments):
        (tmp_path / "ran").write_text("")
        command = [sys.executable, "-S", "-c", RUN, *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, (tmp_path / "ran").read_text().split(), done.stdout

    return run


def test_interrupted_run_continues_with_the_unfinished_part(soak, tmp_path):
    (tmp_path / "fail-crashes").touch()
    (tmp_path / "interrupt-growth").touch()
    actions = ["actions-mariadb", "actions-mysql", "actions-postgresql"]
    bulk = ["bulk-mariadb", "bulk-mysql", "bulk-postgresql", "bulk-sqlite"]
    assert soak("all")[:2] == (1, [*actions, *bulk, "crashes", "faults", "growth"])
    (tmp_path / "interrupt-growth").unlink()
    assert soak("all")[:2] == (1, ["growth", "mutants", "seeds", "folder", "crashes"])
    (tmp_path / "fail-crashes").unlink()
    assert soak("crashes", "--unrecorded")[:2] == (0, ["crashes"])
    assert soak("all")[:2] == (0, ["crashes"])


def test_changed_line_outdates_every_result(soak, tmp_path):
    soak("all")
    status, _, printed = soak("--check")
    assert (status, printed.count("3 passed, 1 skipped")) == (0, 13)
    (tmp_path / "tests/unit/test_one.py").write_text("pytestmark = [pytest.mark.soak]")
    status, _, printed = soak("--check")
    assert (status, printed.count("outdated")) == (1, 13)


def test_failed_tests_run_again_only_after_a_change(soak, tmp_path):
    failed = "tests/unit/test_one.py::test_it[a b]"
    (tmp_path / "printed").write_text(f"FAILED {failed} - assert 1 - 1\n")
    assert soak("unit")[0] == 1
    (tmp_path / "printed").unlink()
    assert soak("unit", "--failed")[:2] == (1, [])
    (tmp_path / "tests/unit/test_one.py").write_text("pytestmark = [pytest.mark.soak]")
    assert soak("unit", "--failed")[:2] == (0, ["folder"])
    assert (tmp_path / ".soak/unit.failed").read_text() == failed
    assert re.search(r"unit +outdated .* skipped; then 3 passed", soak()[2])


def test_failed_steps_of_administration_run_again(soak, tmp_path):
    (tmp_path / "printed").write_text("FAILED lock-roles+crash\nFAILED flush\n")
    assert soak("actions-mysql")[0] == 1
    (tmp_path / "printed").unlink()
    (tmp_path / "tests/unit/test_one.py").write_text("pytestmark = [pytest.mark.soak]")
    ran = ["actions-mysql", "lock-roles+crash", "flush"]
    assert soak("actions-mysql", "--failed")[:2] == (0, ran)


@pytest.mark.parametrize("line", ["ERROR tests/unit/test_two.py", "!!!!! KeyboardInterrupt !!!!!"])
def test_part_that_did_not_run_every_test_must_run_whole(soak, tmp_path, line):
    (tmp_path / "printed").write_text(f"FAILED tests/unit/test_one.py::test_it\n{line}\n")
    assert soak("unit")[0] == 1
    (tmp_path / "tests/unit/test_two.py").touch()
    assert soak("unit", "--failed")[:2] == (1, [])


INTERRUPTED = """
import os, pathlib, pytest, signal
pytestmark = pytest.mark.soak

@pytest.mark.parametrize("name", "abcd")
def test_it(name):
    with open("ran", "a") as file:
        print(name, file=file)
    if name == "c" and os.path.exists("script"):
        script = int(pathlib.Path("script").read_text())
        os.unlink("script")
        os.kill(script, signal.SIGINT)
        pytest.exit("interrupted")
    assert name != "b"
"""


def test_interrupted_part_keeps_its_finished_tests_and_their_failures(soak, tmp_path):
    (tmp_path / "tests/unit/test_one.py").write_text(INTERRUPTED)
    shutil.copy(SCRIPT.parents[1] / "tests/resuming.py", tmp_path)
    (tmp_path / "Makefile").write_text(
        "soak-folder:\n"
        "\t@test -e begun || { cut -d ' ' -f 4 /proc/$$PPID/stat > script; touch begun; }\n"
        f"\t@PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {sys.executable} -m pytest -q $(FOLDER)"
        " -p resuming --journal=$(JOURNAL)\n"
    )
    assert soak("unit")[:2] == (1, ["a", "b", "c"])
    assert soak("unit")[:2] == (1, ["c", "d"])
    result = json.loads((tmp_path / ".soak/unit.json").read_text())
    assert result["summary"].startswith("1 failed, 1 passed; resumed: 2 passed")
    assert result["failed"] == ["tests/unit/test_one.py::test_it[b]"]
    assert soak("unit")[:2] == (1, ["a", "b", "c", "d"])
