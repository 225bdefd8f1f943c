"""The initial snapshot of a restored cluster must not let a wiped disk vote."""

import random
from types import SimpleNamespace

import pytest

from primacy.clock import SystemClock
from primacy.config import parse
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.raft.node import Raft
from primacy.consensus.raft.timing import Timing
from primacy.daemon.backup.restored import create_store
from primacy.local.cluster import run_blocking
from primacy.runtime.member.storage import MemberStorage


@pytest.mark.parametrize(("algorithm", "machine"), [("raft", Raft), ("paxos", MultiPaxos)])
def test_new_member_starts_at_the_floor_without_being_admitted(algorithm, machine, tmp_path):
    cluster = {"name": "x", "engine": "sqlite", "state_dir": ".", "consensus": algorithm}
    nodes = {name: {"host": f"127.0.0.{n}"} for n, name in enumerate("abc", 1)}
    config, _ = parse({"cluster": cluster | {"revision_floor": 500}, "nodes": nodes}, tmp_path)
    run_blocking(create_store(SimpleNamespace(config=config, node="a", clock=SystemClock())))
    with MemberStorage.open(
        tmp_path / "a/store", cluster="x", node="a", algorithm=algorithm
    ) as disk:
        chance = random.Random(1).random
        member = machine("a", config.members, Timing.for_lease(3), disk.restored, chance, 0.0)
    assert (member.commit_index, member.is_admitted) == (500, False)
