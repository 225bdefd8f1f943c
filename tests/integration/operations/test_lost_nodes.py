"""A node is lost for good during a job, and following `status` makes the cluster writable again.

The seed chooses the node and the step. `SEEDS=5,6,7` runs other seeds than the usual one.
"""

import os
import random
import re
import shutil
import subprocess
import time
from contextlib import closing, contextmanager, suppress

import psycopg
import pytest
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.support import (
    WITHIN_S,
    command,
    linked_programs,
    newer,
    run,
    started,
)
from tests.polling import until

import primacy
from primacy.clock import SystemClock
from primacy.config import load
from primacy.coordination.jobs import Jobs
from primacy.errors import PrimacyError
from primacy.local.cluster import run_blocking
from primacy.local.shards import local_shards
from primacy.node.store.access import store_of

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SEEDS = [int(each) for each in os.environ.get("SEEDS", "1").split(",")]
RECOVERED_WITHIN_S = 300
PATIENCE_S = 12
"""How long the administrator waits for a failover before each look at `status`."""
REMEDY = re.compile(r"`primacy (jobs cancel \w+|upgrade --finish|recover|durability set [^`]+)`")


class Trial:
    """Each job's method prepares the cluster, and returns the words of its command."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        self.ledger = Ledger(self.connect)
        self.lost = set()
        self.leaving = set()
        self.kept = None
        """For a job that discards writes, those that it must keep."""

    def connect(self):
        if self.cluster.config.cluster.engine == "sqlite":
            return primacy.connect(self.cluster.url)
        return psycopg.connect(self.cluster.url, connect_timeout=10)

    def lose(self, node):
        """The job may already have removed the node from the configuration."""
        self.cluster.kill(node)
        shutil.rmtree(self.cluster.directory / node, ignore_errors=True)
        self.lost.add(node)

    def add(self):
        table = self.cluster.processes.new_node_table("d")
        return "node", "add", f"d={table['host']}", "--base-port", table["base_port"]

    def remove(self):
        self.leaving = {self.rng.choice(self.cluster.nodes)}
        return "node", "remove", *self.leaving

    def replace(self):
        self.lose(node := self.rng.choice(self.cluster.nodes))
        self.ledger.wait_for_writes()
        self.lost.clear()
        self.leaving = {node}
        return "node", "replace", node

    def address(self):
        table = self.cluster.processes.new_node_table("d")
        node = self.rng.choice(self.cluster.nodes)
        return "node", "address", f"{node}={table['host']}", "--base-port", table["base_port"]

    def restore(self):
        self.kept = set(self.ledger.acknowledged)
        with closing(self.connect()) as connection:
            connection.cursor().execute("CREATE TABLE mistake (id INTEGER PRIMARY KEY)")
            connection.commit()
        self.cluster.wait_until_archived()
        position = run(self.cluster, "backup", "find", "mistake")["matches"][0]["before"]
        return "restore", "--in-place", "--to-position", position, "--yes"

    def minor_upgrade(self):
        return "upgrade", "--bin-dir", linked_programs(self.cluster.directory / "bin"), "--yes"

    def upgrade(self):
        return "upgrade", "--bin-dir", newer("postgresql"), "--yes"

    def finish(self):
        run(self.cluster, *self.upgrade())
        return "upgrade", "--finish"

    def rollback(self):
        self.kept = set(self.ledger.acknowledged)
        run(self.cluster, *self.upgrade())
        return "upgrade", "--rollback", "--accept-loss"

    def jobs(self):
        async def read():
            async with store_of(load(self.cluster.config_path)) as store:
                found = await Jobs(store, SystemClock()).all()
            return [each for each in found if each.kind not in ("backup", "verify")]

        return run_blocking(read())

    def start_joining_node(self, job):
        """Start a new or replaced node once the job waits for it."""
        if job.kind == "node" and job.params["action"] in ("add", "replace"):
            (node,) = job.params["nodes"]
            is_awaited = any(
                step.startswith("Wait for") for step in job.steps[: job.steps_done + 1]
            )
            if is_awaited and node not in self.lost:
                self.cluster.processes.reload()
                self.cluster.processes.start(node)

    @contextmanager
    def running(self, words):
        """Start the job, and yield its ID when it has reached a random step."""
        known = len(self.jobs())

        def started_jobs():
            has_failed = runner.poll()
            jobs = [each for each in self.jobs()[known:] if each.steps]
            assert jobs or not has_failed, "the command failed before its job began"
            return jobs

        with subprocess.Popen(command(self.cluster, *words), stdin=subprocess.DEVNULL) as runner:
            try:
                (job,) = until(started_jobs, within_s=200)
                step = self.rng.randrange(len(job.steps))
                while job.steps_done < step and job.state == "running":
                    self.start_joining_node(job := self.jobs()[known])
                time.sleep(self.rng.choice([0, 0, 0.2, 1, 3]) * self.rng.random())
                print(f"at step {job.steps[step]!r}")  # noqa: T201 - shown on failure.
                yield job.id
            finally:
                runner.kill()

    def follow(self, remedy):
        print(f"following: {remedy}")  # noqa: T201 - shown on failure.
        if remedy != "recover":
            with suppress(subprocess.TimeoutExpired):
                subprocess.run(command(self.cluster, *remedy.split()), timeout=90, check=False)
            return
        survivors = [node for node in "abc" if node not in self.lost]
        for node in set(self.cluster.nodes) - self.lost:
            self.cluster.kill(node)
        survivor = min(survivors, key=lambda node: node in self.leaving)
        run(self.cluster, "recover", "--node", survivor, "--yes")
        self.cluster.processes.reload()
        self.cluster.processes.start(survivor)

    def is_recovered(self):
        count = len(self.ledger.acknowledged)
        deadline_s = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline_s:
            with suppress(PrimacyError):
                jobs = self.jobs()
                for job in (each for each in jobs if not each.is_finished):
                    self.start_joining_node(job)
                    count = len(self.ledger.acknowledged)
                if len(self.ledger.acknowledged) > count + 3:
                    return True
            time.sleep(0.3)
        return False

    def follow_status(self):
        """Follow the first remedy that is a command, and another one if that did not help."""
        deadline_s, followed = time.monotonic() + RECOVERED_WITHIN_S, []
        while not self.is_recovered():
            findings = run(self.cluster, "status", code=None)["findings"]
            assert time.monotonic() < deadline_s, (findings, self.jobs())
            urgent = [each for each in findings if each["is_problem"] or each["name"] == "jobs"]
            remedies = REMEDY.findall(" ".join(each["remedy"] for each in urgent))
            if remedies:
                followed.append(min(remedies, key=followed.count))
                self.follow(followed[-1])


class MoveTrial(Trial):
    """The jobs are in the store of the first shard, which holds the map."""

    def __init__(self, group, rng):
        self.group = group
        super().__init__(group.first, rng)

    def connect(self):
        return primacy.connect(self.group.url)

    def lose(self, node):
        member = self.group.members[self.rng.choice(sorted(self.group.members))]
        member.kill(node)
        shutil.rmtree(member.directory / node, ignore_errors=True)


JOBS = ["add", "remove", "replace", "address", "restore"]
UPGRADES = ["minor_upgrade", "upgrade", "finish", "rollback"]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("engine", "job"),
    [*(("sqlite", job) for job in JOBS), *(("postgresql", job) for job in JOBS + UPGRADES)],
)
def test_cluster_is_writable_after_following_status(engine, job, seed, tmp_path):
    rng = random.Random(f"{engine} {job} {seed}")
    options = {"backup": tmp_path / "archive", "is_older": job in UPGRADES[1:]}
    with started(engine, lease_ttl_s=6.0, **options) as cluster:
        trial = Trial(cluster, rng)
        with trial.ledger.writing():
            trial.ledger.wait_for_writes()
            with trial.running(getattr(trial, job)()) as job_id:
                victim = rng.choice("abc")
                print(f"losing {victim}")  # noqa: T201 - shown on failure.
                trial.lose(victim)
                trial.follow_status()
            states = {each.id: each.state for each in trial.jobs()}
            if trial.kept is not None and states.get(job_id) != "cancelled":
                trial.ledger.acknowledged &= trial.kept


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
def test_shards_are_writable_after_following_status(engine, seed):
    rng = random.Random(f"{engine} move {seed}")
    settings = {"cluster": {"lease_ttl_s": 6.0}}
    with local_shards(2, engine=engine, settings=settings, timeout_s=WITHIN_S) as group:
        run(group.first, "shard", "table", "ledger", "--key", "id", "--by", "hash")
        trial = MoveTrial(group, rng)
        with trial.ledger.writing():
            trial.ledger.wait_for_writes()
            with trial.running(("shard", "split", "s2", "--to", "s1")):
                trial.lose(rng.choice("abc"))
                trial.follow_status()
