"""Runs the release check and the exhaustive tests in parts, and records each part's result.

`make soak` and `make release-check` call this from the root of the checkout. It needs only the
standard library. The results, each part's output and its tests' durations are in `.soak/`, which
Git ignores. CONTRIBUTING.md says which results a release needs.
"""

# ruff: noqa: T201 - the report is this program's output.

import argparse
import ast
import hashlib
import json
import os
import re
import subprocess
import sys
import time
import tomllib
from collections import Counter
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pathlib import Path

OUTPUT = Path(".soak")
ENGINES = ("sqlite", "postgresql", "mysql", "mariadb")
RELEASE_TARGETS = (
    *("faults", "seeds", "mutants", "sample-mariadb", "sample-mysql", "groups"),
    *(f"bulk-{each}" for each in ENGINES),
)
OTHER_TARGETS = ("crashes", "growth", *(f"actions-{each}" for each in ENGINES[1:]))
"""These parts have a target `soak-NAME`. Each folder with soak tests is a part too."""
FOLDERS = ("unit", "sim", "spec", "conformance/*", "integration/*")
CODE = ("src", "tests", "spec", "scripts", ".ci", "Makefile", "pyproject.toml", "requirements.lock")
NOT_CODE = re.compile(r"__pycache__|\.egg-info|/\.|\.md$")
CI = "ci"


@dataclass(frozen=True)
class Part:
    commands: list[list[str]]
    """The arguments of each `make` that the part runs."""
    is_in_release: bool = False
    rotates: bool = True
    takes_seed: bool = False


@dataclass(frozen=True)
class Result:
    has_passed: bool
    commit: str
    code: str
    """The digest of the code that was tested, including uncommitted changes."""
    took_s: float
    summary: str
    """The counts that pytest printed, which show skipped tests."""
    failed: list[str] = field(default_factory=list)
    """The tests, seeds or steps of administration that failed, if all others have run."""
    version: str = ""
    ended_s: float = 0.0
    seed: int | None = None


def parts() -> dict[str, Part]:
    """Return the parts by name. CI comes last, because every fix outdates its result."""
    listed = {
        name: Part(
            [[f"soak-{name}"]],
            is_in_release=name in RELEASE_TARGETS,
            takes_seed=name not in ("faults", "mutants"),
        )
        for name in (*RELEASE_TARGETS, *OTHER_TARGETS)
    }
    for folder in sorted(each for pattern in FOLDERS for each in Path("tests").glob(pattern)):
        text = "".join(each.read_text() for each in folder.glob("**/*.py"))
        servers = [] if folder.name in ("unit", "sim") else ["servers"]
        command = [*servers, "soak-folder", f"FOLDER={folder}"]
        has_release_tests = re.search(r"^[^#\"\n]*pytest\.mark\.release", text, re.M)
        if has_release_tests or "soak" in text:
            listed.setdefault(folder.name, Part([])).commands.append(command)
        if has_release_tests:
            selection = Part([], is_in_release=True, rotates=False)
            commands = listed.setdefault(f"release-{folder.name}", selection).commands
            commands.append([*command, "MARK=release"])
    return dict(sorted(listed.items())) | {
        CI: Part([["soak-ci"]], is_in_release=True, rotates=False)
    }


@cache
def without_wording(source: bytes) -> bytes:
    """Return a digest of Python code that ignores its layout, comments and docstrings."""
    try:
        nodes = [ast.parse(source)]
    except SyntaxError:
        return source
    digest = hashlib.sha256()
    while nodes:
        node = nodes.pop()
        if isinstance(node, list):
            nodes += (kept := [each for each in node if not is_docstring(each)])
            digest.update(b"[%d" % len(kept))
        elif isinstance(node, ast.AST):
            nodes += [getattr(node, name, None) for name in node._fields]
            digest.update(type(node).__name__.encode())
        else:
            digest.update(repr(node).encode())
    return digest.digest()


def is_docstring(node: object) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def code_digest() -> str:
    digest = hashlib.sha256()
    for path in sorted(each for top in map(Path, CODE) for each in (top, *top.glob("**/*"))):
        if path.is_file() and not NOT_CODE.search(str(path)):
            content = path.read_bytes()
            content = without_wording(content) if path.suffix == ".py" else content
            digest.update(bytes(path) + hashlib.sha256(content).digest())
    return digest.hexdigest()


def commit() -> str:
    status, name = subprocess.getstatusoutput("git describe --always --dirty")
    return "unknown" if status else name


def version() -> str:
    return tomllib.loads(Path("pyproject.toml").read_text())["project"]["version"]


def todays_seed() -> int:
    """Each day has a thousand seeds of its own."""
    return int(time.time() // 86400) * 1000


def result_of(name: str) -> Result | None:
    try:
        return Result(**json.loads((OUTPUT / f"{name}.json").read_text()))
    except (FileNotFoundError, ValueError):  # An interruption can leave half a file.
        return None


def record(name: str, result: Result) -> None:
    (OUTPUT / f"{name}.json").write_text(json.dumps(asdict(result)))


def state_of(name: str, part: Part, code: str) -> str:
    result = result_of(name)
    if result is None:
        return "not run"
    if name == CI and result.code != code:
        return "outdated"
    if not result.has_passed:
        return "failed"
    return "outdated" if part.is_in_release and result.version != version() else "passed"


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
    output = log.read_bytes()[start:].decode(errors="replace").partition("\n== summary ==")[0]
    counts = re.findall(r"^(\d+ [a-z][\w, ]+) in [\d.]+s", output, re.M)
    failed = re.findall(r"^(?:FAILED|ERROR) (tests/.+?|[\w+./-]+)(?: - .*)?$", output, re.M)
    has_run_all = (
        len(counts) >= len(commands)
        and all("::" in each for each in failed if each.startswith("tests/"))
        and not re.search("^!!!|^INTERNALERROR", output, re.M)
    )
    return Result(
        has_passed=has_passed,
        commit=tested,
        code=code,
        version=version(),
        took_s=time.monotonic() - began_s,
        summary="; ".join(counts),
        failed=failed if has_run_all else [],
        ended_s=time.time(),
    )


def variables(part: Part, seed: int | None) -> list[str]:
    """With `CI=true`, a test fails instead of being skipped if the machine lacks a program."""
    return ["CI=true"] * part.is_in_release + [f"SEED={seed}"] * (seed is not None)


def run(name: str) -> bool:
    """Run one part, without the tests that an interrupted run of the same code has finished."""
    part, before = parts()[name], result_of(name)
    seed = todays_seed() if part.takes_seed else None
    if before is not None and not before.has_passed:
        seed = before.seed  # A pass with other seeds would hide the failure.
    journal = OUTPUT / f"{name}.{code_digest()[:12]}.finished"
    earlier = journal.read_text().splitlines() if journal.exists() else []
    commands = [[*each, *variables(part, seed), f"JOURNAL={journal}"] for each in part.commands]
    result = make(commands, OUTPUT / f"{name}.log", is_resumed=bool(earlier))
    result = with_earlier(result, [line.split(" ", 2) for line in earlier])
    record(name, replace(result, seed=seed))
    has_reached_last_test = result.has_passed or result.failed
    if has_reached_last_test and journal.exists():
        journal.replace(OUTPUT / f"{name}.durations")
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


def run_failed(name: str) -> bool:
    """After a fix, run what has failed in a part, or all of it if that is not known."""
    part, before = parts()[name], result_of(name)
    if before is None or before.has_passed:
        sys.exit(f"No failure is recorded for {name}. Run `make soak PART={name}`.")
    if before.code == code_digest():
        sys.exit(f"No code has changed since {name} failed. Fix the cause first.")
    if name == CI or not before.failed:
        return run(name)
    if name in (*RELEASE_TARGETS, *OTHER_TARGETS):
        arguments = [f"soak-{name}", f"ARGS={' '.join(before.failed)}"]
    else:
        listed = OUTPUT / f"{name}.failed"
        listed.write_text("\n".join(before.failed))
        arguments = ["servers", "soak-folder", f"FOLDER=@{listed}"]
    after = make([[*arguments, *variables(part, before.seed)]], OUTPUT / f"{name}.again.log")
    merged = replace(
        before,
        has_passed=after.has_passed,
        summary=f"{before.summary}; then {after.summary} on {after.commit}",
        failed=[] if after.has_passed else after.failed or before.failed,
        code=before.code if after.has_passed else after.code,
    )
    record(name, merged)
    return after.has_passed


def run_release() -> None:
    """Run the parts of the release check that have no valid result."""
    needed = {name: part for name, part in parts().items() if part.is_in_release}
    for number, (name, part) in enumerate(needed.items(), 1):
        if state_of(name, part, code_digest()) in ("not run", "outdated"):
            print(f"== {name} ({number} of {len(needed)}) ==", flush=True)
            run(name)


def rotate(hours: float) -> None:
    """Run the parts that have waited longest, and start none after `hours`. Failed ones wait."""
    deadline_s = time.monotonic() + 3600 * hours
    results = {name: result_of(name) for name, part in parts().items() if part.rotates}
    waiting = [name for name, each in results.items() if each is None or each.has_passed]
    for name in sorted(waiting, key=lambda name: getattr(results[name], "ended_s", 0.0)):
        print(f"== {name} ==", flush=True)
        run(name)
        if time.monotonic() > deadline_s:
            return


def report() -> tuple[list[str], list[str]]:
    """Print each part's last result. Return the failed parts, and those that a release lacks."""
    code, listed = code_digest(), parts()
    states = {name: state_of(name, part, code) for name, part in listed.items()}
    needed = [name for name, part in listed.items() if part.is_in_release]
    for heading, names in (("Release check", needed), ("Rest of soak", listed.keys() - needed)):
        print(f"{heading}:")
        for name in sorted(names):
            print(f"  {name:28} {states[name]:9} {details(result_of(name), code)}".rstrip())
    passed = [name for name in needed if states[name] == "passed"]
    hours = sum(result_of(name).took_s for name in passed) / 3600
    print("A commit with * has other code than this checkout.")
    print(
        f"{len(passed)} of {len(needed)} parts of the release check have passed on version"
        f" {version()}, in {hours:.1f} hours."
    )
    failed = [name for name, state in states.items() if state == "failed"]
    for name in failed:
        print(f"{name} blocks a release. Fix it, and run `make soak-failed PART={name}`.")
    return failed, [name for name in needed if name not in passed]


def details(result: Result | None, code: str) -> str:
    if result is None:
        return ""
    tested = result.commit + "*" * (result.code != code)
    day = time.strftime("%F", time.gmtime(result.ended_s))
    seed = "" if result.seed is None else f"seed {result.seed}  "
    return f"{tested:15} {day} {result.took_s / 60:4.0f} min  {seed}{result.summary}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", nargs="?", choices=list(parts()), metavar="PART")
    parser.add_argument("--check", action="store_true", help="run the release check")
    parser.add_argument("--hours", type=float, help="run the parts that have waited longest")
    parser.add_argument("--list", action="store_true", help="print the rotating parts as JSON")
    parser.add_argument("--failed", action="store_true", help="run only the tests that failed")
    parser.add_argument("--unrecorded", action="store_true", help="leave the report unchanged")
    given = parser.parse_args()
    if given.list:
        print(json.dumps([name for name, part in parts().items() if part.rotates]))
        return 0
    if given.failed and not given.part:
        parser.error("name one part with PART=NAME")
    if given.hours is not None and (given.part or given.unrecorded or not given.hours >= 0):
        parser.error("HOURS must be 0 or more, and cannot be combined with other variables")
    if given.unrecorded and (given.check or given.failed):
        parser.error("this target records its result, so no variable may change what it tests")
    if given.part and given.unrecorded:
        return int(not make(parts()[given.part].commands, OUTPUT / "unrecorded.log").has_passed)
    if given.part:
        return int(not (run_failed if given.failed else run)(given.part))
    if given.check:
        run_release()
    elif given.hours is not None:
        rotate(given.hours)
    failed, lacking = report()
    return int(bool(failed + lacking if given.check else given.hours is not None and failed))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BrokenPipeError:
        os._exit(1)  # An ordinary exit would flush the output, and fail again.
    except KeyboardInterrupt:
        sys.exit("Interrupted. The same command continues with the unfinished tests.")
