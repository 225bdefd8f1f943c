"""Builds the evidence of a healthy cluster for the doctor's checks, with chosen changes."""

from dataclasses import replace
from pathlib import Path

from msgspec.structs import replace as changed
from tests.unit.cluster.situations import A, B, C, durability, record, status
from tests.unit.web.given import member

from primacy.backup.state import BackupState
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.diagnostics import Drill, Vitals
from primacy.config import parse
from primacy.coordination.api import Quota
from primacy.coordination.jobs import Job
from primacy.health.doctor.checks import GIB
from primacy.health.doctor.results import DAY_S
from primacy.local.options import merged
from primacy.multiprimary.records import LinkStatus
from primacy.node.store.access import roster
from primacy.operations.evidence import Evidence
from primacy.operations.notify_records import Readiness
from primacy.replication.records import (
    ConfigSeen,
    HistoryRecord,
)
from primacy.verification.records import NodeResult, Summary

NOW_S = 1000 * DAY_S
DRILL = Drill(at_s=NOW_S, fault="host", old_primary=B, new_primary=A, outage_s=4, lost=0)


def failover(epoch, took_s=4):
    return HistoryRecord(
        epoch=epoch, node=A, kind="failover", reason="", steps_s={"all": took_s}, wall_s=NOW_S
    )


def reports(**of_b):
    return {
        A: status(A, wall_s=NOW_S, is_read_only=False),
        B: status(B, wall_s=NOW_S, **of_b),
        C: status(C, wall_s=NOW_S, lag_s=7),
    }


def compared(at_s=NOW_S, **of_b):
    equal = NodeResult(result="equal", incarnation="1", compared_at_s=at_s)
    nodes = {A: equal, B: changed(equal, **of_b), C: equal}
    return Summary(started_at_s=at_s, finished_at_s=at_s, nodes=nodes)


def evidence(settings=(), vitals=(), drill=DRILL, verified_s=NOW_S, archived_s=NOW_S, **snapshot):
    link = LinkStatus(name="east", state=snapshot.pop("link", "running"))
    files = {
        B: ConfigSeen(node=B, file="new", version=1, **snapshot.pop("file", {"running": "new"}))
    }
    withheld_rows = snapshot.pop("withheld_rows", 0)
    jobs = snapshot.pop("jobs", ())
    blocking_code = snapshot.pop("blocking_code", ())
    tree = {
        "cluster": {"name": "shop", "engine": "sqlite"},
        "tls": {"mode": "require"},
        "notify": {"webhook_file": "webhook.url"},
        "backup": {"url": "s3://bucket/shop"},
        "durability": {"rpo_s": 0, "rto_s": 10},
        "nodes": {name: {"host": f"{name}.example", "site": name} for name in "abc"},
    }
    config, _ = parse(merged(tree, dict(settings)), Path())
    healthy = ClusterStatus(
        cluster="shop",
        members=config.members,
        read_at_s=NOW_S,
        epoch=1,
        primary=record(),
        durability=durability(),
        nodes=reports(),
        comparison=compared(),
        stores={
            name: changed(member(name), quotas={"keys": Quota(1, 100)}) for name in config.members
        },
        objectives=roster(config).objectives,
    )
    good = Vitals(
        node=A, free_bytes=50 * GIB, total_bytes=99 * GIB, round_trip_s=0.01, clock_offset_s=0
    )
    return Evidence(
        config=config,
        status=replace(healthy, **snapshot),
        vitals=[good, changed(good, node=B, **dict(vitals))],
        drills=[drill],
        links=[link],
        notifiers=dict.fromkeys(config.members, Readiness({})),
        files=files,
        jobs=jobs,
        blocking_code=blocking_code,
        withheld_rows=withheld_rows,
        backup=BackupState(current_at_s=archived_s, last_verified_s=verified_s),
    )


MOVE = Job(id="7", kind="shard-move", title="Move")
