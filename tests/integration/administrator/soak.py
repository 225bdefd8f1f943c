"""Mix administration with faults on a real cluster, while an application writes.

A step is an action and, optionally, a fault that strikes while the action is in effect. It is
written `ACTION` or `ACTION+FAULT`. An engine's actions come from the class `ADMINISTRATOR` of the
module that has the engine's name.

    python -m tests.integration.administrator.soak postgresql --seed 7
    python -m tests.integration.administrator.soak postgresql lock-heartbeat+crash vacuum-full
"""

import argparse
import importlib
import os
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from tests import servers
from tests.integration.administrator import checks
from tests.integration.administrator.administrator import WITHIN_S, Administrator
from tests.integration.administrator.faults import FAULTS
from tests.integration.administrator.ledger import Ledger

import primacy
from primacy.demo.database import database_of
from primacy.local.options import Settings, merged
from primacy.model import NodeId

ENGINES = ("postgresql", "mysql", "mariadb")
SETTINGS = {"cluster": {"lease_ttl_s": 10.0}}
FAULT_SHARE = 0.7
DWELL_S = 5.0
"""How long an action is in effect before the fault, so that health checks run into it."""


def administrator_of(engine: str) -> type[Administrator]:
    return importlib.import_module(f"tests.integration.administrator.{engine}").ADMINISTRATOR


def draw_steps(engine: str, seed: int, faults: Sequence[str] = tuple(FAULTS)) -> list[str]:
    """Return every action of an engine once, in random order, most of them with a fault."""
    rng = random.Random(seed)
    names = sorted(administrator_of(engine).actions)
    rng.shuffle(names)
    return [
        f"{name}+{rng.choice(faults)}" if rng.random() < FAULT_SHARE else name for name in names
    ]


@contextmanager
def administered(
    engine: str, seed: int, *, server: str = "", settings: Settings | None = None
) -> Iterator[Administrator]:
    """Start a cluster and its writers. Its files are kept if the block fails."""
    kind = administrator_of(engine)
    path = f"{servers.directory(server or engine) / 'bin'}{os.pathsep}{os.environ['PATH']}"
    directory = Path(tempfile.mkdtemp(prefix="primacy-administrator-"))
    directory.chmod(0o755)
    with (
        mock.patch.dict(os.environ, PATH=path),
        primacy.local_cluster(
            engine=engine,
            directory=directory,
            partitions=False,
            settings=merged(SETTINGS, kind.settings, settings or {}),
        ) as cluster,
    ):
        cluster.timeout_s = WITHIN_S
        ledger = Ledger(database_of(engine)(cluster.processes))
        ledger.database.prepare(NodeId(cluster.primary))
        admin = kind(cluster, ledger, random.Random(seed))
        admin.prepare()
        with ledger.writing():
            try:
                yield admin
            except Exception as error:
                error.add_note(f"The cluster's files and logs are in {directory}.")
                raise
    shutil.rmtree(directory)


def play(admin: Administrator, step: str, *, dwell_s: float = DWELL_S) -> None:
    """Run one step and its checks. A failed check raises `AssertionError`."""
    name, _, fault = step.partition("+")
    action, primary = admin.actions[name], admin.cluster.primary
    with action.in_effect(admin):
        time.sleep(dwell_s)
        if action.reports:
            checks.check_reported(admin, action.reports)
        if not action.blocks_writes:
            checks.check_writable(admin)
        is_unchanged = action.may_fail_over or admin.cluster.primary == primary
        assert is_unchanged, f"the action alone cost {primary} its role as the primary"
        if fault:
            FAULTS[fault](admin)
            if not action.blocks_writes:
                checks.check_writable(admin)
    checks.check_writable(admin)
    checks.check_healthy(admin)
    checks.check_nothing_lost(admin)


def run(engine: str, steps: Sequence[str], seed: int, server: str) -> list[str]:
    """Play the steps and return those that failed. After a failure, a new cluster takes over."""
    remaining, failed = deque(steps), []
    while remaining:
        played: list[str] = []
        try:
            with administered(engine, seed, server=server) as admin:
                while remaining:
                    played.append(remaining.popleft())
                    _say(f"{time.strftime('%X')} {played[-1]}")
                    play(admin, played[-1])
        except Exception:
            if not played:
                raise
            failed.append(played[-1])
            _say(f"FAILED {played[-1]}\n{traceback.format_exc(limit=-3)}")
            _say(f"Steps on this cluster: {' '.join(played)}")
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("engine", choices=ENGINES)
    parser.add_argument("steps", nargs="*", help="run these steps instead of drawing them")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--limit", type=int, help="stop after this many steps")
    parser.add_argument("--server", default="", help="another version, from scripts/servers")
    parser.add_argument("--list", action="store_true", help="list the actions and faults")
    options = parser.parse_intermixed_args()
    actions = administrator_of(options.engine).actions
    if options.list:
        _say(f"Actions: {' '.join(sorted(actions))}\n\nFaults: {' '.join(FAULTS)}")
        return 0
    for name, _, fault in (step.partition("+") for step in options.steps):
        if name not in actions or fault not in {"", *FAULTS}:
            parser.error(f"{name} or its fault is unknown; see --list")
    steps = (options.steps or draw_steps(options.engine, options.seed))[: options.limit]
    began_s = time.monotonic()
    failed = run(options.engine, steps, options.seed, options.server)
    took_s = time.monotonic() - began_s
    _say(f"{len(steps) - len(failed)} passed, {len(failed)} failed in {took_s:.0f}s")
    return 1 if failed else 0


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the timeline.


if __name__ == "__main__":
    sys.exit(main())
