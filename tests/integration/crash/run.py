"""The crash test: bulk work, crashes and power cuts on a real cluster.

Each seed gets a new cluster, plays its rounds and ends with a restore. The next seed follows until
the time is up. See docs/contributors/verification.md.
"""

import argparse
import itertools
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path

from tests import servers
from tests.integration.crash import checks, testbed
from tests.integration.crash.dialects import DIALECTS
from tests.integration.crash.faults import Faults
from tests.integration.crash.groups.shards import Shards
from tests.integration.crash.groups.sites import Sites
from tests.integration.crash.report import Report, say
from tests.integration.crash.schedule import (
    PHASES,
    Fault,
    Setup,
    aimed,
    draw_round,
    draw_round_with_names,
    draw_setup,
    draw_trouble,
)
from tests.integration.crash.scripts import SCRIPTS, Script, is_supported
from tests.integration.crash.shapes import SHAPES
from tests.integration.crash.work import Work
from tests.loops import why_no_loop
from tests.name_servers import enter_namespaces

import primacy
from primacy.local.network import why_no_namespaces

ROUNDS_PER_SEED = 8
LEASE_S = 6.0
GROUPS = {
    **dict.fromkeys(("shards", "shards-of-three"), Shards),
    **dict.fromkeys(("sites", "ring", "sites-of-three"), Sites),
}


def play(
    server: str,
    setup: Setup,
    rounds: Iterable[Sequence[Fault] | str],
    report: Report,
    lease_s: float,
    *,
    restores: bool = True,
) -> None:
    """Play the rounds on a new cluster. A string names a script.

    A failure raises, and keeps the cluster's files.
    """
    root = Path(tempfile.mkdtemp(prefix=f"crash-{setup.seed}-"))
    root.chmod(0o755)  # The servers run as other users.
    try:
        if setup.shape in GROUPS:
            _play_group(GROUPS[setup.shape](root, server, setup, report, lease_s), rounds)
        else:
            with testbed.running(root, server, setup, report, lease_s) as bed:
                _play_cluster(bed, rounds, restores=restores)
    except BaseException as error:
        error.add_note(f"The logs are in {root}/logs, and the disks' images beside them.")
        raise
    shutil.rmtree(root)


def _play_cluster(
    bed: testbed.Testbed, rounds: Iterable[Sequence[Fault] | str], *, restores: bool
) -> None:
    for number, planned in enumerate(rounds, 1):
        faults = _play_round(bed, number, planned)
        checks.check_copies(bed)
        checks.check_explained(bed, faults.causes)
        bed.report.count("Rounds passed", f"seed {bed.setup.seed} ({bed.setup.shape}):")
    if restores:
        bed.say("restoring the archive")
        checks.check_restore(bed)


def _play_group(bed: Shards | Sites, rounds: Iterable[object]) -> None:
    """These shapes draw their own faults."""
    with bed.running():
        for number, _ in enumerate(rounds, 1):
            bed.play(number)
            bed.report.count("Rounds passed", f"seed {bed.setup.seed} ({bed.setup.shape}):")
        bed.finish()


def _play_round(bed: testbed.Testbed, number: int, planned: Sequence[Fault] | str) -> Faults:
    work = Work(bed, number)
    if isinstance(planned, str):
        bed.say(f"round {number}: {planned}")
        getattr(script := Script(bed, work, number), planned)()
        return script
    bed.say(f"round {number}: {'; then '.join(map(str, planned))}")
    with work.running(), _name_trouble(bed, number, planned[0]):
        (faults := Faults(bed, work, number)).play(*planned)
    return faults


def _name_trouble(bed: testbed.Testbed, number: int, fault: Fault) -> AbstractContextManager[None]:
    if not bed.setup.has_names:
        return nullcontext()
    trouble = draw_trouble(bed.setup.seed, number, has_exchange=fault.exchanges_addresses)
    bed.say(f"  trouble with the name servers: {trouble}")
    bed.report.count("Trouble with the name servers", trouble)
    return bed.processes.network.name_servers.troubled(trouble)


def _options() -> argparse.Namespace:
    """Parse and check the options. With `--names`, the process then has its own resolver."""
    listed = (each.stem for each in servers.INSTALLER.with_name("servers").glob("*.toml"))
    versions = [
        name
        for name in listed
        for engine, _, version in [name.partition("-")]
        if engine in DIALECTS and (version.isdigit() or version == "newest")
    ]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", choices=sorted([*DIALECTS, *versions]))
    parser.add_argument("seeds", type=int, nargs="*", help="play only these, however long it takes")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument(
        "--minutes", type=float, default=0, help="start no round after this; 0 plays one seed"
    )
    parser.add_argument("--rounds", type=int, default=ROUNDS_PER_SEED, help="for each seed")
    parser.add_argument("--lease", type=float, default=LEASE_S, help="in seconds")
    parser.add_argument(
        "--shape",
        choices=[*SHAPES, *SCRIPTS, *GROUPS, "all", "groups"],
        default="three",
        help="a shape or a scripted round; all and groups take several in turn",
    )
    parser.add_argument(
        "--second-faults", type=int, default=0, help="go on until so many have reached their moment"
    )
    parser.add_argument(
        "--aim", action="store_true", help="strike only during a statement's check or repair"
    )
    parser.add_argument(
        "--names",
        action="store_true",
        help="give the nodes host names, disturb the name servers and exchange addresses",
    )
    options = parser.parse_intermixed_args()
    if options.names and (options.shape not in SHAPES or SHAPES[options.shape].has_etcd):
        parser.error(f"{options.shape} cannot have host names")
    if not is_supported(options.shape, options.server):
        parser.error(f"{options.server} cannot run {options.shape}")
    if options.rounds < 1 or not options.minutes >= 0 or not 1 <= options.lease <= 60:
        parser.error("give at least 1 round, 0 or more minutes, and a lease of 1 to 60 seconds")
    if options.aim and not _has_checks(options.server):
        parser.error(f"{options.server} checks no statements")
    if options.second_faults and options.shape not in (*SHAPES, "all"):
        parser.error(f"{options.shape} has no second faults")
    if reason := why_no_loop() or why_no_namespaces():
        parser.error(f"cannot create disks and networks: {reason}")
    if options.names:
        enter_namespaces()
    return options


def _has_checks(server: str) -> bool:
    return "computed" not in DIALECTS[server.partition("-")[0]].lacks


def _round(options: argparse.Namespace, seed: int, number: int) -> list[Fault]:
    faults = (draw_round_with_names if options.names else draw_round)(seed, number)
    has_checks = _has_checks(options.server)
    return aimed(faults, seed, number, always=options.aim) if has_checks else faults


def _shape_of(seed: int, wanted: str, server: str) -> str:
    """Successive seeds take the shapes in turn, and each engine begins with another."""
    among = ("shards", "sites", "ring") if wanted == "groups" else (*SHAPES, *SCRIPTS)
    turns = [each for each in among if is_supported(each, server) and each != "disaster"]
    first = 3 * list(DIALECTS).index(server.partition("-")[0])
    return turns[(first + seed) % len(turns)] if wanted in ("all", "groups") else wanted


def _seeds(options: argparse.Namespace, began_s: float) -> Iterator[int]:
    """A run that goes on for lack of second faults takes only seeds that begin with three."""
    yield options.seed
    for seed in itertools.count(options.seed + 1):
        is_extended = options.second_faults and time.monotonic() - began_s > 60 * options.minutes
        is_drawn = _shape_of(seed, options.shape, options.server) in SHAPES
        if not is_extended or (is_drawn and all(len(draw_round(seed, n)) == 2 for n in (1, 2, 3))):
            yield seed


def main() -> int:
    options = _options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report, failures, began_s = Report(), 0, time.monotonic()

    def second_faults() -> int:
        return sum(report.counts["Moments reached"][phase] for phase in PHASES)

    def is_time_up() -> bool:
        """If second faults are lacking, the run may take twice as long."""
        limit_s = 60 * options.minutes * (1 + (second_faults() < options.second_faults))
        return not options.seeds and time.monotonic() - began_s > limit_s

    def rounds(seed: int) -> Iterator[list[Fault]]:
        for number in range(1, options.rounds + 1):
            yield _round(options, seed, number)
            if options.minutes and is_time_up():
                return

    say(f"testing the primacy in {Path(primacy.__file__).parent}")
    try:
        for seed in options.seeds or _seeds(options, began_s):
            shape = _shape_of(seed, options.shape, options.server)
            setup = replace(draw_setup(seed, SCRIPTS.get(shape, shape)), has_names=options.names)
            planned = [shape] if shape in SCRIPTS else rounds(seed)
            try:
                play(options.server, setup, planned, report, options.lease)
            except Exception:  # noqa: BLE001 - it is reported, and the next seed follows.
                failures += 1
                say(
                    f"seed {seed} FAILED\n{traceback.format_exc(limit=-2)}Repeat it with: "
                    f"make crash-test ENGINE={options.server} SHAPE={shape} SEED={seed} MINUTES=0 "
                    f'ARGS="--rounds {options.rounds} --lease {options.lease:g}'
                    f'{" --names" * options.names}{" --aim" * options.aim}"\nFAILED {seed}'
                )
            if is_time_up():
                break
        if not options.seeds and second_faults() < options.second_faults:
            failures += 1
            say(f"FAILED: only {second_faults()} second faults have reached their moment")
        return 1 if failures else 0
    finally:
        passed, took_s = report.counts["Rounds passed"].total(), time.monotonic() - began_s
        say(f"report\n{report}\n{passed} passed, {failures} failed in {took_s:.0f}s")


if __name__ == "__main__":
    sys.exit(main())
