"""The status of a sharded database, as `status` and the dashboard show it.

Reading it needs only the store, where `admin/monitor.py` keeps its latest observations.

A *reference table* has a copy on every shard. Other tables are sharded by a key, and those that are
sharded alike share a *keyspace*, which is divided into ranges. *Drift* is a difference between the
shards' schemas.
"""

import msgspec
from rich import filesize

from primacy.clock import SystemClock
from primacy.coordination.api import Store
from primacy.coordination.jobs import ACTIVE_PREFIX, LOCKS_PREFIX, RECORDS_PREFIX, Job
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.ranges import spans
from primacy.sharding.map.storage import PREFIX, read_map

OBSERVATIONS_KEY = f"{PREFIX}observations"


# A transaction that is prepared on `shard`, and whose outcome the shard `decider` records.
class InDoubt(msgspec.Struct, frozen=True):
    id: str
    shard: str
    decider: str
    started_at_s: float


class CopyDifference(msgspec.Struct, frozen=True):
    """How many rows of a reference table differ between a shard and the first one."""

    table: str
    shard: str
    rows: int


class ShardState(msgspec.Struct, kw_only=True):
    url: str
    error: str = ""
    size_bytes: int | None = None
    rows: dict[str, int] | None = None
    """By table, if they were counted."""
    # The lowest version of the map that the shard serves, if it is known.
    fence: int | None = None
    # What its own URL should refuse and does not, if that was checked.
    unguarded: list[str] = []


class Observations(msgspec.Struct, omit_defaults=True):
    shards: dict[str, ShardState] = {}
    in_doubt: list[InDoubt] = []
    # The differences between the shards' catalogs, one line for each.
    drift: list[str] = []
    copies: list[CopyDifference] = []
    notes: list[str] = []
    other_passwords: list[str] = []
    """The shards on which the registered user has another password than on the first."""


class TableState(msgspec.Struct, frozen=True):
    scheme: str
    key: str
    keyspace: str
    exists: bool


class RangeState(msgspec.Struct, frozen=True):
    keyspace: str
    number: int
    keys: str
    shard: str


class JobState(msgspec.Struct, frozen=True):
    id: str
    title: str
    state: str
    step: str
    detail: str


class Section(msgspec.Struct, frozen=True):
    title: str
    columns: tuple[str, ...]
    rows: list[list[str]]


class ShardingStatus(msgspec.Struct, frozen=True, kw_only=True):
    engine: str
    version: int
    shards: dict[str, ShardState]
    tables: dict[str, TableState]
    ranges: list[RangeState]
    jobs: list[JobState]
    in_doubt: list[InDoubt]
    drift: list[str]
    problems: list[str]
    notes: list[str]
    copies: list[CopyDifference] = []

    def sections(self) -> list[Section]:
        """The same facts as tables of text."""
        now_s = SystemClock().wall_s()
        shards = [
            [name, each.error or "ok", filesize.decimal(each.size_bytes), each.url]
            if each.size_bytes is not None
            else [name, each.error or "not checked yet", "-", each.url]
            for name, each in self.shards.items()
        ]
        counts = {name: each.rows for name, each in self.shards.items() if each.rows is not None}
        tables = [
            [
                name if each.exists else f"{name} (not created)",
                each.key,
                each.keyspace or each.scheme,
            ]
            + [f"{rows.get(name, 0):,}" for rows in counts.values()]
            for name, each in self.tables.items()
        ]
        ranges = [[r.keyspace, str(r.number), r.keys, r.shard] for r in self.ranges]
        jobs = [[j.id, j.title, j.state, j.step, j.detail] for j in self.jobs]
        in_doubt = [
            [t.id, t.shard, t.decider, f"{now_s - t.started_at_s:.0f} s"] for t in self.in_doubt
        ]
        return [
            Section("Shards", ("shard", "state", "size", "url"), shards),
            Section("Tables", ("table", "key", "by", *(f"rows on {s}" for s in counts)), tables),
            Section("Ranges", ("keyspace", "range", "keys", "shard"), ranges),
            Section("Jobs", ("id", "job", "state", "step", "detail"), jobs),
            Section("In-doubt transactions", ("id", "shard", "decided on", "age"), in_doubt),
        ]


async def read_status(store: Store, seen: Observations | None = None) -> ShardingStatus:
    """Combine the map with `seen`, or with the stored observations. Raises `NotFound`."""
    current = await read_map(store)
    jobs = await _jobs(store)
    items = (await store.range(OBSERVATIONS_KEY)).items
    stored_observations = msgspec.json.decode(items[0].value if items else b"{}", type=Observations)
    seen = seen or stored_observations
    shards = {
        name: seen.shards.get(name) or ShardState(url=shard.short_url)
        for name, shard in current.shards.items()
    }
    passwords = [
        f"the registered user has another password on {name} than on {current.first_shard}, so"
        " a client that logs in itself cannot use both; change it at the shard's own URL, and"
        f" record it with `primacy shard add {name} URL`"
        for name in seen.other_passwords
    ]
    # PostgreSQL's gateway uses one password for all shards, so a difference is a problem there.
    has_gateway = current.engine == "postgresql"
    return ShardingStatus(
        engine=current.engine,
        version=current.version,
        shards=shards,
        tables={
            name: TableState(table.scheme, table.key, table.keyspace, bool(table.columns))
            for name, table in sorted(current.tables.items())
        },
        ranges=_ranges(current),
        jobs=jobs,
        in_doubt=seen.in_doubt,
        drift=seen.drift,
        copies=seen.copies,
        problems=[
            *(f"shard {name}: {each.error}" for name, each in shards.items() if each.error),
            *(f"shard {name}: {it}" for name, each in shards.items() for it in each.unguarded),
            *(f"job {job.id} failed: {job.detail}" for job in jobs if job.state == "failed"),
            *(passwords if has_gateway else []),
            *(f"schema drift: {each}" for each in seen.drift),
            *(
                f"an interrupted schema change blocks {name}; see `primacy shard schema`"
                for name in current.blocked
            ),
            *(
                f"the copy of {each.table} on {each.shard} differs from {current.first_shard} in"
                f" {each.rows:,} of its rows; run `primacy shard repair`"
                for each in seen.copies
            ),
        ],
        notes=seen.notes
        + ([] if has_gateway else passwords)
        + (["`primacy shard repair --catalog` shows how to remove the drift"] if seen.drift else [])
        + [
            f"the agents, which resolve transactions, last failed to reach {name}: {each.error}"
            # The agents' last attempt has failed, although the caller has just reached the shard.
            for name, each in stored_observations.shards.items()
            if each.error and name in shards and not shards[name].error
        ],
    )


def _ranges(current: ShardMap) -> list[RangeState]:
    return [
        RangeState(name, number, str(span), span.shard)
        for name, keyspace in current.keyspaces.items()
        for number, span in enumerate(spans(keyspace), 1)
    ]


async def _jobs(store: Store) -> list[JobState]:
    """Describe the unfinished jobs. A running job whose lock nobody holds is interrupted."""
    jobs = []
    for active in (await store.range(f"{ACTIVE_PREFIX}shard", is_prefix=True)).items:
        for item in (await store.range(RECORDS_PREFIX + active.value.decode())).items:
            job = msgspec.json.decode(item.value, type=Job)
            runners = (await store.range(f"{LOCKS_PREFIX}{job.id}/", is_prefix=True)).items
            state = "interrupted" if job.state == "running" and not runners else job.state
            # The next step, or "" if all are done.
            step = "".join(job.steps[job.steps_done :][:1])
            jobs.append(JobState(job.id, job.title, state, step, job.error or job.progress))
    return jobs
