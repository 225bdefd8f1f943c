"""The backup duties of three nodes under virtual time, on a bucket that counts its traffic.

The archiver, the base backups, retention and the access checks are the real ones. The database is
a model with one heartbeat a second.
"""

import asyncio
import random
from collections import Counter
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace
from tests.unit.coordination.virtual_time import VirtualTime
from tests.unit.operations.evidences import evidence

from primacy.backup.clock_steps import ClockWatch
from primacy.backup.directory import PAGE_OBJECTS, Stored
from primacy.cluster.features import LEVEL_KEY
from primacy.config.loader import parse
from primacy.coordination.api import Put, Txn
from primacy.coordination.jobs import Jobs
from primacy.coordination.memory import MemoryStore
from primacy.engines.archiving import BaseInfo, LogPoint, Settings
from primacy.model import Position
from primacy.node.components import Components
from primacy.operations.backup import base_job
from primacy.operations.backup.archiver import Archiver
from primacy.operations.backup.proof import AccessProof
from primacy.replication.records import NODES_PREFIX, PRIMARY_KEY, encoded
from primacy.runtime.features import NEWEST_LEVEL, FeatureGate

START_S = 1_800_000_000
RECORD_BYTES = 64
WRITE, HEARTBEAT = b"w", b"h"


class Clock(VirtualTime):
    error_s = 0.0

    def wall_s(self):
        return START_S + self.time_s + self.error_s


class Bucket:
    """A backend of `Storage`."""

    def __init__(self, clock):
        self.clock, self.objects = clock, {}
        self.requests, self.bytes = Counter(), Counter()

    def is_transient(self, _):
        return False

    def pages(self, prefix, after, _):
        names = sorted(each for each in self.objects if each.startswith(prefix) and each > after)
        for start in range(0, max(len(names), 1), PAGE_OBJECTS):
            self.requests["LIST"] += 1
            yield {each: self.objects[each][1] for each in names[start : start + PAGE_OBJECTS]}

    def folders(self, prefix, _):
        self.requests["LIST"] += 1
        return sorted({name.split("/")[1] for name in self.objects if name.startswith(prefix)})

    def find(self, verb, name):
        self.requests[verb] += 1
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name]

    def stat(self, name, _):
        return self.find("HEAD", name)[1]

    def head_of(self, name, count, _):
        data = self.find("GET", name)[0][:count]
        self.bytes["down"] += len(data)
        return data

    def get(self, name, file, _):
        file.write(self.head_of(name, None, 0))

    def put(self, name, file, _, *, replace):
        data = file.read()
        self.requests["PUT"] += 1
        self.bytes["up"] += len(data)
        self.objects[name] = data, Stored(len(data), self.clock.wall_s())

    def delete(self, names, _):
        self.requests["DELETE"] += 1
        for name in names:
            self.objects.pop(name, None)


class Database:
    """A `BackupSource`. `log` has the kind and the time of each record."""

    can_pause = True

    def __init__(self, clock, size_bytes):
        self.clock, self.rng = clock, random.Random(1)
        self.data = bytearray(self.rng.randbytes(size_bytes))
        self.log = [(HEARTBEAT, clock.wall_s())]

    def append(self, kind):
        self.log.append((kind, self.clock.wall_s()))
        if kind == WRITE:
            self.data[self.rng.randrange(len(self.data))] ^= 1
        return self.acknowledged()

    def acknowledged(self):
        return Position(1, len(self.log))

    def epoch_ends(self):
        return {}

    def settings(self):
        return Settings()

    def read_log(self, after, until, out):
        for kind, _ in self.log[after.sequence : until.sequence]:
            out.write(kind + self.rng.randbytes(RECORD_BYTES - 1))
        return LogPoint(until, self.log[until.sequence - 1][1])

    def has_only_heartbeats(self, chunk):
        return WRITE not in chunk.data.read()[::RECORD_BYTES]

    def write_base(self, out, scratch, archived):
        for start in range(0, len(self.data), 1 << 20):
            out.write(self.data[start : start + (1 << 20)])
        return BaseInfo(self.acknowledged())


class CountedCluster:
    def __init__(self, directory, size_bytes=1 << 16, **backup):
        self.clock, self.store = Clock(), None
        self.bucket, self.database = Bucket(self.clock), Database(self.clock, size_bytes)
        (directory / "secret").touch(mode=0o600)
        (directory / "secret").write_text("ab" * 32)
        nodes = {
            name: {"host": f"127.0.0.{number}", "state_dir": str(directory / name)}
            for number, name in enumerate("abc", 1)
        }
        tree = {
            "cluster": {"name": "shop", "id": "ab", "engine": "sqlite", "secret_file": "secret"},
            "nodes": nodes,
            "backup": {"url": "s3://model/archive", **backup},
        }
        self.config, problems = parse(tree, directory)
        assert not problems, problems
        for name in nodes:
            (self.config.state_dir(name) / base_job.SCRATCH).mkdir(parents=True)
            FeatureGate(self.config.state_dir(name)).record(NEWEST_LEVEL)

    def run(self, scenario):
        """Run the coroutine function `scenario` beside the nodes, and return its result."""
        adapter = SimpleNamespace(backup_source=lambda *_: self.database)
        inline = SimpleNamespace(Thread=lambda target, daemon: SimpleNamespace(start=target))
        loop = asyncio.SelectorEventLoop(self.clock)
        loop.time = self.clock.now_s
        with ExitStack() as stack:
            for name, value in {
                "backup.storage.Bucket": lambda *_: self.bucket,
                "backup.parallel.threading": inline,
                "operations.backup.archiver.backup_adapter": lambda _: adapter,
                "operations.backup.base_job.backup_adapter": lambda _: adapter,
                "operations.backup.base_job._CLOCK": self.clock,
            }.items():
                stack.enter_context(patch(f"primacy.{name}", value))
            runner = stack.enter_context(asyncio.Runner(loop_factory=lambda: loop))
            return runner.run(self._run(scenario))

    async def _run(self, scenario):
        store = self.store = MemoryStore(self.clock)
        status = evidence().status
        records = {PRIMARY_KEY: replace(status.primary, epoch=1), LEVEL_KEY: NEWEST_LEVEL}
        records[NODES_PREFIX + "b"] = replace(status.nodes["b"], applied=Position(1, 1 << 40))
        await store.txn(Txn(then=tuple(Put(key, encoded(each)) for key, each in records.items())))
        [election] = (await store.range(PRIMARY_KEY)).items
        parts = [Components(self.config, None, name, self.clock, lambda _: None) for name in "abc"]
        watch = ClockWatch(self.clock.now_s, START_S)
        async with asyncio.TaskGroup() as group:
            duties = [
                Archiver(parts[0], store, election, watch).run(),
                self._beat(),
                self._back_up(),
            ]
            duties += [self._check_access(AccessProof(each, store)) for each in parts]
            tasks = list(map(group.create_task, duties))
            result = await scenario()
            for task in tasks:
                task.cancel()
        return result

    async def _beat(self):
        while True:
            await asyncio.sleep(1)
            self.database.append(HEARTBEAT)

    async def _back_up(self):
        jobs = Jobs(self.store, self.clock)
        while True:
            if job := await base_job.next_job(jobs):
                await jobs.run(job.id, base_job.job_steps(self.config, self.store, job, "b"))

    async def _check_access(self, proof):
        while True:
            await proof.refresh()
            await asyncio.sleep(20)

    async def count(self, seconds, write_every_s=None):
        """Return the requests and the bytes of the next seconds."""
        self.bucket.requests, self.bucket.bytes = Counter(), Counter()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    await asyncio.sleep(write_every_s or 2 * seconds)
                    self.database.append(WRITE)
        return self.bucket.requests.copy(), self.bucket.bytes.copy()
