"""Runs MariaDB's test suite as the workload of a cluster. See docs/contributors/verification.md.

Files are played in batches, each on a new cluster that ends with a restore. A batch's results are
then appended to the results file, and a later run continues with the files that it lacks.
"""

import argparse
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from tests.integration.suite import testbed
from tests.integration.suite.batch import Batch, Waiting, say
from tests.integration.suite.play import FAILING, PASSING, Result
from tests.integration.suite.scripts import NAMES

BATCH_S = 600.0
COMPARED_SHARE_MIN = 0.5
"""A run fails unless this share of its files has led to a comparison. Usually, over 80% do."""


def read_results(path: Path) -> dict[str, Result]:
    """A file's last line counts. An interruption can leave half a line."""
    results = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with suppress(ValueError):
            result = Result(**json.loads(line))
            results[result.file] = result
    return results


def run(engine: str, names: Sequence[str], path: Path, minutes: float, lane_count: int) -> None:
    waiting, results = Waiting(names), []
    end_s = time.monotonic() + 60 * minutes
    while waiting and (not results or time.monotonic() < end_s):
        folder = Path(tempfile.mkdtemp(prefix="primacy-suite-"))
        folder.chmod(0o755)
        with testbed.started(engine, folder) as bed:
            batch = Batch(bed, waiting, lane_count).run(min(end_s, time.monotonic() + BATCH_S))
            if any(each.verdict in ("cloned", *FAILING) for each in batch):
                bed.save_logs(path.with_suffix(".logs"))
        with path.open("a") as file:
            file.write("\n" + "\n".join(json.dumps(asdict(each)) for each in batch))
        results += batch


def summary(results: Sequence[Result]) -> str:
    counts = Counter(each.verdict for each in results)
    ran = [each for each in results if each.verdict != "not run"]
    return (
        ", ".join(f"{counts[verdict]} {verdict}" for verdict in (*PASSING, *FAILING))
        + f". {sum(each.is_cut_short for each in ran)} files were cut short."
        f" {sum(each.statements for each in ran)} statements,"
        f" of which {sum(each.errors for each in ran)} got an error,"
        f" {sum(each.comparisons for each in ran)} comparisons,"
        f" {sum(each.restored_tables for each in ran)} restored tables."
    )


def has_compared_enough(results: Sequence[Result]) -> bool:
    """A file that does not run passes, so a broken client would otherwise pass every file."""
    compared = [each for each in results if each.verdict != "not run" and each.comparisons]
    return len(compared) >= max(1, COMPARED_SHARE_MIN * len(results))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("engine", choices=("mariadb", "mysql"))
    parser.add_argument("files", nargs="*", help="play these files, even if they have a result")
    parser.add_argument("--seed", type=int, default=1, help="decides the order of the files")
    parser.add_argument("--minutes", type=float, default=60.0, help="begin no file after that")
    parser.add_argument("--count", type=int, help="play only so many files of that order")
    parser.add_argument("--lanes", type=int, default=4, help="how many files run at a time")
    parser.add_argument("--results", type=Path, help="keep results here, and continue from them")
    given = parser.parse_intermixed_args()
    if os.geteuid() != 0:
        parser.error("the sandbox for the suite's client needs root")
    os.umask(0o022)
    path = given.results or Path(tempfile.mkdtemp(prefix="primacy-results-"), "suite.jsonl")
    known, began_s = read_results(path), time.monotonic()
    order = random.Random(given.seed).sample(NAMES, len(NAMES))[: given.count]
    names = given.files or [each for each in order if each not in known]
    run(given.engine, names, path, given.minutes, given.lanes)
    results = list(read_results(path).values())
    failures = [each for each in results if each.verdict in FAILING]
    for each in failures:
        say(f"FAILED {each.file} - {each.verdict}: {each.detail}")
    say(f"{len(results)} of {len(NAMES)} files have a result in {path}: {summary(results)}")
    passed_count, took_s = len(results) - len(failures), time.monotonic() - began_s
    say(f"{len(failures)} failed, {passed_count} passed in {took_s:.0f}s")
    if not has_compared_enough(results):
        say(f"FAILED: fewer than {COMPARED_SHARE_MIN:.0%} of the files have led to a comparison")
        return 1
    return 1 if failures else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
