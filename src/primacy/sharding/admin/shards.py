"""Adds clusters to a sharded database and removes them.

Each shard's *identity table* holds the map's id and the shard's name. It shows later whether a new
address leads to the same database.

`control.publish` changes the shard map, and then makes the given shards refuse its earlier
versions. `control.switch` also closes them while the map changes. `store_authority` keeps a shard's
CA certificates in the store.
"""

import re
import secrets
from functools import partial

from msgspec.structs import replace

from primacy.cluster.features import require_current
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Report
from primacy.errors import AlreadyDone, Conflict, NotFound, Rejected, Unavailable
from primacy.model import Revision
from primacy.sharding.admin.admission import check_login, check_privileges, check_routers
from primacy.sharding.admin.schema import protect, publish_schema
from primacy.sharding.control import Control, operate, require_idle
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.authorities import store_authority
from primacy.sharding.map.model import Shard, ShardMap
from primacy.sharding.map.storage import read_map, swap_map
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.job import MoveJobs
from primacy.sharding.moves.move import Addition
from primacy.sharding.transactions.gates import gate_of

SHARDS_MAX = 256
CONNECT_WITHIN_S = 15.0


async def add_shard(
    store: DeclaredStore, url: ShardedUrl, shard: Shard, report: Report = lambda _: None
) -> ShardMap:
    """Register a cluster. The first keeps its data; a later one must be empty. Safe to repeat.

    An unfinished job for this name is resumed, and a shard that is already in the map gets its new
    address or password. The first shard creates the map. A later one is added by a job that copies
    the schema and the reference tables to it.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}", shard.name):
        hint = "Use up to 32 letters, digits, hyphens and underscores."
        raise Rejected("the shard's name is not valid", hint=hint)
    try:
        current = await read_map(store)
    except NotFound:
        await require_current(store)
        current = ShardMap(id=secrets.token_hex(8), engine=url.engine)
    jobs = MoveJobs(store, url)
    title = f"Add shard {shard.name}"
    if job := await jobs.unfinished(title):
        await jobs.run(job, report)
    elif shard.name in current.shards:
        await operate(store, url, partial(_update, shard))
    else:
        await operate(store, url, partial(_install, shard, report), current)
        if current.shards:
            await jobs.run(await jobs.create(title, [Addition(current.first_shard, shard)]), report)
        # Revision 0 requires that the store has no map yet.
        elif not await swap_map(store, replace(current, shards={shard.name: shard}), Revision(0)):
            raise Conflict("another first shard was added meanwhile", hint="Try again.")
    current = await read_map(store)
    if len(current.shards) > 1:
        # Update the guards, which refuse the use of a table on a shard that lacks its rows.
        await operate(store, url, protect)
    # Version 0 means that the first shard's tables have not been read into the map yet.
    return current if current.schema_version else await publish_schema(store, url)


def _install(shard: Shard, report: Report, control: Control) -> None:
    """Check that the cluster can become a shard, and create primacy's tables in it."""
    require_idle(control.map)
    if len(control.map.shards) >= SHARDS_MAX:
        raise Rejected(f"a database can have {SHARDS_MAX} shards", hint="Remove one first.")
    session = control.connect(shard, CONNECT_WITHIN_S)
    if session.engine == "mysql":
        engine = "mariadb" if "MariaDB" in session.query("SELECT version()")[0][0] else "mysql"
        if engine != control.map.engine:
            raise Rejected(f"that cluster runs {engine}", hint="All shards run the same engine.")
    if control.map.shards:
        check_login(control, shard, CONNECT_WITHIN_S)
        check_routers(control, shard)
        check_privileges(control, shard, report)
    session.install()
    # The fence, the lowest map version that a shard serves, is 0 until a map has used it.
    if session.fence():
        raise Rejected("that database is or was a shard already", hint="Add a new, empty one.")
    # From the second shard on, the gate is needed. It takes the same privileges as a guard.
    gate = gate_of(control.map.engine)
    for name in (*control.map.shards, shard.name):
        try:
            if not gate.is_installed(control.session(name)):
                gate.install(control.session(name))
        except Rejected as error:
            if control.map.shards:
                hint = "Let its registered user create triggers, and repeat the command."
                raise Rejected(f"{name} cannot be set up: {error.what}", hint=hint) from error
    table = _identity_table(control)
    session.execute(f"CREATE TABLE IF NOT EXISTS {table} (name varchar(64) PRIMARY KEY)")
    with session.transaction():
        session.execute(f"DELETE FROM {table}")
        session.execute(f"INSERT INTO {table} VALUES ('{control.map.id}/{shard.name}')")
    control.call(store_authority(control.store, shard))


def _update(shard: Shard, control: Control) -> None:
    """Record a new address or password, after checking that it leads to the same database."""
    session = control.connect(shard, CONNECT_WITHIN_S)
    # Log in first, so that a refused login is not taken for a missing identity table.
    session.query("SELECT 1")
    try:
        identities = session.query(f"SELECT name FROM {_identity_table(control)}")
    except Rejected:
        identities = []
    if identities != [(f"{control.map.id}/{shard.name}",)]:
        raise Rejected(f"another database is the shard {shard.name}", hint="Choose another name.")
    control.call(store_authority(control.store, shard))
    control.publish(lambda old: replace(old, shards=old.shards | {shard.name: shard}), [shard.name])


def _identity_table(control: Control) -> str:
    return DIALECTS[control.map.engine].identity_table


def remove_shard(name: str, control: Control) -> ShardMap:
    """Take a shard that owns no range out of the map. Its cluster is left running."""

    def without(old: ShardMap) -> ShardMap:
        """Return the map without the shard, or raise an error if it is still needed."""
        require_idle(old)
        if old.shard(name).name == old.first_shard:
            raise Rejected("the first shard cannot be removed", hint="It holds unsharded tables.")
        for each in old.keyspaces.values():
            if name in each.shards or any(name == shard for _, shard in each.pending):
                hint = f"Move them first with `primacy shard merge {name}`."
                raise Rejected(f"{name} still owns ranges", hint=hint)
        # A prepared transaction's decider is the shard that records its outcome.
        if any(b.decider == name for each in old.shards for b in control.session(each).prepared()):
            raise Unavailable(f"{name} decides a transaction that is in doubt", hint="Try again.")
        return replace(old, shards={k: shard for k, shard in old.shards.items() if k != name})

    if name not in control.map.shards:
        raise AlreadyDone(f"there is no shard {name[:50]!r}")
    # Check first, so that a refusal does not close the shard.
    control.retry(lambda: without(control.map))
    control.retry(lambda: control.switch([name], without))
    # Make the remaining shards refuse the maps that still have the removed one.
    control.publish(lambda old: old, control.map.shards)
    protect(control)
    return control.map
