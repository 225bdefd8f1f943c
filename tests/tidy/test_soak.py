"""The release check and soak resume after an interruption, and know which results still hold."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/soak.py"
BULK = ["bulk-mariadb", "bulk-mysql", "bulk-postgresql", "bulk-sqlite"]
SAMPLES = ["sample-mariadb", "sample-mysql"]
MAKEFILE = """
soak-%:
\t@echo $* $(ARGS) >> ran
\t@echo CI=$(CI) MARK=$(MARK) SEED=$(SEED) >> variables
\t@test ! -e interrupt-$* || kill -INT $$(cut -d ' ' -f 4 /proc/$$PPID/stat)
\t@test ! -e fail-$*
\t@echo "3 passed, 1 skipped in 0.5s"
\t@test ! -e printed || { cat printed; false; }
servers:
"""
# A process that is started in the background ignores SIGINT.
RUN = f"""import os, runpy, signal, time
time.time = lambda now=time.time: now() + 86400 * int(os.environ["DAY"])
signal.signal(signal.SIGINT, signal.default_int_handler)
runpy.run_path({str(SCRIPT)!r}, run_name="__main__")"""


@pytest.fixture
def soak(tmp_path, monkeypatch):
    for name in ("MAKEFLAGS", "ARGS", "CI"):  # They come from the `make` that runs these tests.
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "tests/unit/test_one.py").write_text("pytestmark = pytest.mark.release")
    (tmp_path / "pyproject.toml").write_text('project.version = "1"')

    def run(*arguments, day=0):
        monkeypatch.setenv("DAY", str(day))
        (tmp_path / "ran").write_text("")
        command = [sys.executable, "-S", "-c", RUN, *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, (tmp_path / "ran").read_text().split(), done.stdout

    return run


def change(tmp_path, text=""):
    (tmp_path / "tests/unit/test_one.py").write_text(f"pytestmark = [pytest.mark.release]\n{text}")


def test_interrupted_check_continues_with_the_unfinished_part(soak, tmp_path):
    (tmp_path / "interrupt-faults").touch()
    assert soak("--check")[:2] == (1, [*BULK, "faults"])
    (tmp_path / "interrupt-faults").unlink()
    rest = ["faults", "groups", "mutants", "folder", *SAMPLES, "seeds", "ci"]
    assert soak("--check")[:2] == (0, rest)
    assert soak("--check")[:2] == (0, [])
    assert "CI=true MARK=release" in (tmp_path / "variables").read_text()


def test_wording_outdates_nothing_code_outdates_ci_and_a_version_outdates_all(soak, tmp_path):
    change(tmp_path, "def test_it():\n    assert 1")
    everything = soak("--check")[1]
    change(tmp_path, '# A comment.\ndef test_it():\n    """A docstring."""\n    assert (1)')
    (tmp_path / "tests/README.md").touch()
    assert soak("--check")[:2] == (0, [])
    change(tmp_path, "def test_it():\n    assert 2")
    status, ran, printed = soak("--check")
    assert (status, ran) == (0, ["ci"])
    assert len(re.findall(r"passed +\w+\* ", printed)) == len(everything) - 1
    (tmp_path / "pyproject.toml").write_text('project.version = "2"')
    assert soak("--check")[:2] == (0, everything)


def test_failure_in_the_rest_of_soak_blocks_the_check_until_it_is_fixed(soak, tmp_path):
    failed = "tests/unit/test_one.py::test_it[a b]"
    (tmp_path / "printed").write_text(f"FAILED {failed} - assert 1 - 1\n")
    assert soak("unit")[0] == 1
    (tmp_path / "printed").unlink()
    status, _, printed = soak("--check")
    assert (status, "unit blocks a release" in printed) == (1, True)
    assert soak("unit", "--failed")[:2] == (1, [])
    assert soak("unit", "--unrecorded")[:2] == (0, ["folder"])
    assert soak("--check")[:2] == (1, [])
    change(tmp_path)
    assert soak("unit", "--failed")[:2] == (0, ["folder"])
    assert (tmp_path / ".soak/unit.failed").read_text() == failed
    status, ran, printed = soak("--check")
    assert (status, ran) == (0, ["ci"])
    assert re.search(r" unit +passed .* skipped; then 3 passed", printed)


def test_rotation_begins_with_the_longest_wait_and_leaves_out_failed_parts(soak, tmp_path):
    (tmp_path / "fail-actions-mysql").touch()
    status, ran, _ = soak("--hours", "1")
    assert (status, ran[:4]) == (
        1,
        ["actions-mariadb", "actions-mysql", "actions-postgresql", BULK[0]],
    )
    assert "ci" not in ran
    assert soak("--hours", "0")[1] == ["actions-mariadb"]
    assert soak("--hours", "0")[1] == ["actions-postgresql"]


def test_each_day_has_new_seeds_but_a_failed_part_keeps_its_own(soak, tmp_path):
    def seed_on(day):
        soak("seeds", day=day)
        given = re.findall(r"SEED=(\d+)", (tmp_path / "variables").read_text())[-1]
        assert f"seed {given}" in soak()[2]
        return int(given)

    first = seed_on(1)
    (tmp_path / "fail-seeds").touch()
    second = seed_on(2)
    assert second >= first + 1000
    assert seed_on(3) == second


def test_failed_steps_of_administration_run_again(soak, tmp_path):
    (tmp_path / "printed").write_text("FAILED lock-roles+crash\nFAILED flush\n")
    assert soak("actions-mysql")[0] == 1
    (tmp_path / "printed").unlink()
    change(tmp_path)
    ran = ["actions-mysql", "lock-roles+crash", "flush"]
    assert soak("actions-mysql", "--failed")[:2] == (0, ran)


@pytest.mark.parametrize("line", ["ERROR tests/unit/test_two.py", "!!!!! KeyboardInterrupt !!!!!"])
def test_part_that_did_not_run_every_test_must_run_whole(soak, tmp_path, line):
    (tmp_path / "printed").write_text(f"FAILED tests/unit/test_one.py::test_it\n{line}\n")
    assert soak("unit")[0] == 1
    (tmp_path / "tests/unit/test_two.py").touch()
    assert soak("unit", "--failed")[:2] == (1, ["folder"])
    assert not (tmp_path / ".soak/unit.failed").exists()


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
    durations = (tmp_path / ".soak/unit.durations").read_text()
    assert len(re.findall(r"^\w+ [\d.]+ tests/unit/", durations, re.M)) == 4
    assert soak("unit")[:2] == (1, ["a", "b", "c", "d"])
