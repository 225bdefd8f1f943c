"""The store and the users of a cluster that starts from a restore."""

import random
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest

from primacy.backup.keys import StoreCopy
from primacy.cli.main import exit_code_of
from primacy.clock import SystemClock
from primacy.config import parse
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.raft.node import Raft
from primacy.consensus.raft.timing import Timing
from primacy.local.cluster import run_blocking
from primacy.operations.backup.restored import create_store, load_keys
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
        rng = random.Random(1).random
        member = machine("a", config.members, Timing.for_lease(3), disk.restored, rng, 0.0)
    assert (member.commit_index, member.is_admitted) == (500, False)


def test_keys_are_loaded_in_order_and_the_shard_map_is_set_aside(tmp_path):
    cluster = {"name": "x", "engine": "sqlite", "state_dir": ".", "seed": True, "epoch_floor": 9}
    nodes = {name: {"host": f"127.0.0.{n}"} for n, name in enumerate("abc", 1)}
    config, _ = parse({"cluster": cluster, "nodes": nodes}, tmp_path)
    copy = StoreCopy(engine="sqlite", epoch=1, revision=1, keys=[("z", b""), ("sharding/map", b"")])
    (tmp_path / "primacy.seed.store").write_bytes(msgspec.json.encode(copy))
    written = []

    async def txn(request):
        written.extend(put.key for put in request.then)

    run_blocking(load_keys(SimpleNamespace(config=config, node="a"), SimpleNamespace(txn=txn)))
    assert written == ["cluster/features/level", "z", "restored/sharding/map"]


def test_data_that_had_users_is_not_opened_to_the_network(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("copy.db")) as db:
        db.execute("CREATE TABLE t (x)")
    copy = StoreCopy(engine="sqlite", epoch=1, revision=1, keys=[], sql_users=("app", "reports"))
    (tmp_path / "copy.db.store").write_bytes(msgspec.json.encode(copy))
    init = ["init", "--name=x", "--node=a=127.0.0.1", "--listen=::", "--insecure", "--from=copy.db"]
    assert exit_code_of(init) == 2
    assert "would need no password" in capsys.readouterr().err
    assert exit_code_of([*init, "--user=app"]) == 0
    assert "app, reports" in capsys.readouterr().err
