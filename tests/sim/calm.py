"""A simulated cluster without random faults, for tests that play a scenario of their own."""

# ruff: noqa: SLF001 - the scenarios drive the phases of a run themselves.

from contextlib import contextmanager

from primacy.sim import run as simulator
from primacy.sim import settings

PLAIN_SEED = settings.PARTIAL_SEEDS[0]
"""It has three data nodes and the default policy."""


@contextmanager
def calm_cluster(engine, **options):
    run = simulator.Run(PLAIN_SEED, engine=engine, **options)
    try:
        run._start()
        run.faults.heal()
        recover(run)
        yield run
    finally:
        for node in run.nodes.values():
            node.abandon()
        run._contest.abandon()
        run._loop.abandon()


def wait(run, seconds):
    run._advance(run.world.now_s + seconds)


def recover(run):
    run._converge(run.world.now_s)
    wait(run, 1)
