"""Runs the parts of the exhaustive tests, and records which have passed on the current code.

`make soak` and `make release-check` call this from the root of the checkout. It needs only the
standard library. The report and each part's output are in `.soak/`, which Git ignores.
"""

# ruff: noqa: T201 - the report is this program's output.

import argparse
import hashlib
import json
import re
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

OUTPUT = Path(".soak")
TARGETS = (
    *("seeds", "mutants", "faults", "crashes", "growth"),
    *("actions-postgresql", "actions-mysql", "actions-mariadb"),
    *("bulk-sqlite", "bulk-postgresql", "bulk-mysql", "bulk-mariadb"),
)
"""The parts that have a target `soak-NAME`. Each folder with soak tests is a part too."""
FOLDERS = ("unit", "sim", "spec", "conformance/*", "integration/*")
CODE = ("src", "tests", "spec", "scripts", "Makefile", "pyproject.toml", "requirements.lock")
"""A change to any of these outdates every result."""


@dataclass(frozen=True)
class Result:
    has_passed: bool
    commit: str
    code: str
    """The digest of the files that were tested, including uncommitted changes."""
    took_s: float
    summary: str
    """The counts that pytest printed, which show skipped tests."""
    failed: list[str] = field(default_factory=list)
    """The tests or steps of administration that failed, provided that all others have run."""


def parts() -> dict[str, list[list[str]]]:
    """Return the arguments of each `make` that a part runs."""
    found = {name: [[f"soak-{name}"]] for name in TARGETS}
    for folder in (each for pattern in FOLDERS for each in Path("tests").glob(pattern)):
        if any("soak" in each.read_text() for each in folder.glob("**/*.py")):
            servers = [] if folder.name in ("unit", "sim") else ["servers"]
            found.setdefault(folder.name, []).append([*servers, "soak-folder", f"FOLDER={folder}"])
    return dict(sorted(found.items()))


def code_digest() -> str:
    digest = hashlib.sha256()
    for path in sorted(each for top in map(Path, CODE) for each in (top, *top.glob("**/*"))):
        if path.is_file() and not re.search(r"__pycache__|\.egg-info|/\.", str(path)):
            digest.update(bytes(path) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def commit() -> str:
    status, name = subprocess.getstatusoutput("git describe --always --dirty")
    return "unknown" if status else name


def result_of(part: str) -> Result | None:
    try:
        return Result(**json.loads((OUTPUT / f"{part}.json").read_text()))
    except (FileNotFoundError, ValueError):  # An interruption can leave half a file.
        return None


def record(part: str, result: Result) -> None:
    (OUTPUT / f"{part}.json").write_text(json.dumps(asdict(result)))


def state_of(result: Result | None, code: str) -> str:
    if result is None:
        return "not run"
    if not result.has_passed:
        return "failed"
    return "passed" if result.code == code else "outdated"


def make(commands: list[list[str]], log: Path, *, is_resumed: bool = False) -> Result:
    """Run `make` with each list of arguments, and copy the output to `log`."""
    tested, code, began_s = commit(), code_digest(), time.monotonic()
    has_passed = True
    OUTPUT.mkdir(exist_ok=True)
    with log.open("ab" if is_resumed else "wb") as file:
        start = file.tell()
        for arguments in commands:
            command = ["make", "--no-print-directory", *arguments]
            with subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0
            ) as process:
                while chunk := process.stdout.read(1 << 16):
                    for copy in (file, sys.stdout.buffer):
                        copy.write(chunk)
                        copy.flush()
            has_passed &= process.returncode == 0
    output = log.read_bytes()[start:].decode(errors="replace")
    counts = re.findall(r"^(\d+ [a-z][\w, ]+) in [\d.]+s", output, re.M)
    failed = re.findall(r"^(?:FAILED|ERROR) (tests/.+?|[\w+-]+)(?: - .*)?$", output, re.M)
    has_run_all = (
        len(counts) == len(commands)
        and all("::" in each for each in failed if each.startswith("tests/"))
        and not re.search("^!!!|^INTERNALERROR", output, re.M)
    )
    took_s = time.monotonic() - began_s
    repeatable = failed if has_run_all else []
    return Result(has_passed, tested, code, took_s, "; ".join(counts), repeatable)


def run(part: str, *, is_recorded: bool = True) -> bool:
    """Run one part, without the tests that an interrupted run of the same code has finished."""
    if not is_recorded:
        return make(parts()[part], OUTPUT / "unrecorded.log").has_passed
    journal = OUTPUT / f"{part}.{code_digest()[:12]}.finished"
    earlier = journal.read_text().splitlines() if journal.exists() else []
    commands = [[*each, f"JOURNAL={journal}"] for each in parts()[part]]
    result = make(commands, OUTPUT / f"{part}.log", is_resumed=bool(earlier))
    result = with_earlier(result, [line.split(" ", 2) for line in earlier])
    record(part, result)
    if result.has_passed or result.failed:  # Otherwise, pytest did not reach the last test.
        journal.unlink(missing_ok=True)
    return result.has_passed


def with_earlier(result: Result, tests: list[list[str]]) -> Result:
    """Add the outcome, seconds and id of each test that ran before an interruption."""
    if not tests:
        return result
    counts = Counter(outcome for outcome, _, _ in tests)
    summary = ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
    failed = [test for outcome, _, test in tests if outcome == "failed"]
    return replace(
        result,
        has_passed=result.has_passed and not failed,
        took_s=result.took_s + sum(float(took_s) for _, took_s, _ in tests),
        summary=f"{summary}; resumed: {result.summary}",
        failed=failed + result.failed if result.has_passed or result.failed else [],
    )


def run_failed(part: str) -> bool:
    """Run a part's failed tests after a fix. Its other results remain those of the earlier code."""
    before = result_of(part)
    if before is None or not before.failed:
        sys.exit(f"No failed tests are recorded for {part}. Run `make soak PART={part}`.")
    if before.code == code_digest():
        sys.exit(f"Nothing has changed since {part} failed. Fix the cause first.")
    if part in TARGETS:
        arguments = [f"soak-{part}", f"ARGS={' '.join(before.failed)}"]
    else:
        listed = OUTPUT / f"{part}.failed"
        listed.write_text("\n".join(before.failed))
        arguments = ["servers", "soak-folder", f"FOLDER=@{listed}"]
    after = make([arguments], OUTPUT / f"{part}.again.log")
    summary = f"{before.summary}; then {after.summary} on {after.commit}"
    failed = [] if after.has_passed else after.failed or before.failed
    record(part, replace(before, has_passed=after.has_passed, summary=summary, failed=failed))
    return after.has_passed


def run_remaining() -> None:
    """Run what has not passed on this code. Failed parts go last, since they may fail again."""
    code = code_digest()
    states = {part: state_of(result_of(part), code) for part in parts()}
    remaining = [part for part, state in states.items() if state != "passed"]
    remaining.sort(key=lambda part: states[part] == "failed")
    for number, part in enumerate(remaining, 1):
        print(f"== {part} ({number} of {len(remaining)}) ==", flush=True)
        run(part)


def report() -> bool:
    """Print each part's last result, and return whether all have passed on the current code."""
    code = code_digest()
    results = {part: result_of(part) for part in parts()}
    for part, each in results.items():
        details = f"{each.commit:15} {each.took_s / 60:4.0f} min  {each.summary}" if each else ""
        print(f"{part:20} {state_of(each, code):9} {details}".rstrip())
    passed = [each for each in results.values() if state_of(each, code) == "passed"]
    hours = sum(each.took_s for each in passed) / 3600
    print(f"{len(passed)} of {len(results)} parts have passed on this code, in {hours:.1f} hours.")
    return len(passed) == len(results)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", nargs="?", choices=["all", *parts()], metavar="PART")
    parser.add_argument("--check", action="store_true", help="fail unless every part has passed")
    parser.add_argument("--list", action="store_true", help="print the parts' names as JSON")
    parser.add_argument("--failed", action="store_true", help="run only the tests that failed")
    parser.add_argument("--unrecorded", action="store_true", help="leave the report unchanged")
    given = parser.parse_args()
    if given.list:
        print(json.dumps(list(parts())))
        return 0
    if given.failed:
        if given.part in (None, "all"):
            parser.error("name one part with PART=NAME")
        return 0 if run_failed(given.part) else 1
    if given.part == "all":
        if given.unrecorded:
            parser.error("PART=all takes no other variables, since they change what is tested")
        run_remaining()
    elif given.part:
        return 0 if run(given.part, is_recorded=not given.unrecorded) else 1
    is_complete = report()
    return 0 if is_complete or not (given.check or given.part) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("Interrupted. `make soak PART=all` continues with the unfinished tests.")
