"""Takes a restore point of a running database. It blocks; see `primacy.sharding.control`.

1. Read each shard's log position under the commit barrier, while no transaction is partly
   committed.
2. Read the database's keys in the store, and check that the map has not changed meanwhile.
3. Raise a counter on each shard, its *serial*. A copy that is restored to the point has the old
   value, so that `attaching.py` cannot mistake the running original for it.
"""

import math
from contextlib import closing, suppress
from typing import cast

import msgspec
from msgspec.structs import replace

from primacy.coordination.api import NO_LEASE
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.coordination.pagination import read_all
from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Error
from primacy.errors import NotFound, Unavailable
from primacy.sharding.control import Control
from primacy.sharding.map.model import Shard
from primacy.sharding.map.storage import MAP_KEY, PREFIX
from primacy.sharding.moves.move import Declaration, Move
from primacy.sharding.query.ddl.journal import PENDING_KEY
from primacy.sharding.restore.points import SERIAL_ROW, Notes, RestorePoint, read_serial
from primacy.sharding.sessions import ShardSession
from primacy.sharding.transactions.barrier import Barrier

WITHIN_S = 10.0


def take_point(control: Control) -> RestorePoint:
    """Raises `Unavailable` if a shard is down, or if the map or the schema is changing."""
    current = control.refresh()
    positions = _positions(control)
    time_s = math.ceil(control.clock.wall_s() * 1000) / 1000  # Exact in names and messages.
    # Counters only grow, so values that are read later cover every id in the restored rows.
    items = control.call(read_all(control.store, PREFIX)).items
    if any(each.key == PENDING_KEY for each in items):
        hint = "Wait for it, or see `primacy shard schema`."
        raise Unavailable("a schema change has not finished", hint=hint)
    declaring = _declaring(control)
    if control.refresh().version != current.version:
        raise Unavailable("the shard map changed meanwhile", hint="Try again.")
    return RestorePoint(
        time_s=time_s,
        positions=positions,
        map=replace(current, shards={name: Shard(name=name, url="") for name in current.shards}),
        # Keys with a lease belong to running processes, and are not restored.
        keys=[(e.key, e.value) for e in items if e.lease == NO_LEASE and e.key != MAP_KEY],
        notes=Notes({name: _count_point(control.session(name)) for name in positions}, declaring),
    )


def _positions(control: Control) -> dict[str, int]:
    """Read each shard's log position while the barrier holds back all commits."""
    barrier = Barrier(control.url, control.map)
    names = list(control.map.shards)
    sessions = {name: control.connect(control.map.shards[name], WITHIN_S) for name in names}

    def position(name: str) -> int:
        try:
            return barrier.gate.log_position(sessions[name])
        except Error as error:
            raise barrier.explained(error, name) from error

    def read() -> list[int]:
        barrier.settle()
        return barrier.sessions.in_parallel(position, names)

    with closing(barrier.sessions):
        # A trial first, so that a slow or failing shard does not hold up the others' commits.
        barrier.sessions.in_parallel(position, names)
        positions = barrier.run(read, monotonic_s() + WITHIN_S, control.stopped)
    return dict(zip(names, positions, strict=True))


def _count_point(session: ShardSession) -> int:
    """Return the shard's serial and raise it, which tells the shard from its restored copies."""
    table = session.decisions_table
    if serial := read_serial(session):
        session.execute(f"UPDATE {table} SET decided_s = decided_s + 1 WHERE id = '{SERIAL_ROW}'")
    else:
        # The value 2 marks a row that is neither a commit nor an abort.
        session.execute(f"INSERT INTO {table} VALUES ('{SERIAL_ROW}', 2, 1)")
    return serial


def _declaring(control: Control) -> list[str]:
    """The tables that the running job, if there is one, is distributing for the first time."""
    with suppress(NotFound):
        if control.map.job:
            job = control.call(
                Jobs(cast("DeclaredStore", control.store), control.clock).get(control.map.job)
            )
            moves = msgspec.convert(job.params["moves"], list[Move])
            return [each.table.name for each in moves if isinstance(each, Declaration)]
    return []
