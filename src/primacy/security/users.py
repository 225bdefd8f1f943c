"""Change the SQL users of a running SQLite cluster, and the grants of store users."""

from collections.abc import Callable

import msgspec

from primacy.cluster.features import require_current, require_level
from primacy.config import Config
from primacy.coordination.api import KEY_BYTES_MAX, Delete, Put, Store, Txn, unchanged
from primacy.coordination.embedded.access import CLUSTER_PREFIX, GRANTS_PREFIX, Grants
from primacy.coordination.pagination import read_all
from primacy.engines.sqlite.users import User, UserChanges, UserEntry, merged, users_in
from primacy.errors import Rejected
from primacy.model import NodeId, Revision
from primacy.runtime.features import Level
from primacy.security.records import USERS_KEY, Records

USERS_MAX = 2000
PREFIXES_MAX = 64
APPLIED_WITHIN_S = 15.0


async def sql_users(config: Config, records: Records) -> dict[str, User]:
    changes, _ = await records.get(USERS_KEY, UserChanges)
    return _with_file(config, changes or UserChanges())


async def change_sql_user(
    config: Config, records: Records, name: str, change: Callable[[User | None], User | None]
) -> list[NodeId]:
    """Replace a user by `change(user)`. Return the nodes that have not applied it yet.

    None stands for a user that does not exist, both as the argument and as the result.
    """
    if not config.engine.has_users_file:
        raise Rejected(
            f"the users of a {config.cluster.engine} cluster are managed in SQL",
            hint="Run CREATE USER, GRANT or DROP USER on the primary; the change is replicated.",
        )
    await require_current(records.store)
    while True:
        before, mod = await records.get(USERS_KEY, UserChanges)
        before = before or UserChanges()
        user = change(_with_file(config, before).get(name))
        entry = None
        if user is not None:
            entry = UserEntry(str(user.verifier), user.is_read_only, str(user.old_verifier or ""))
            if entry.feed_right != user.feed:
                await require_level(records.store, Level.V10, "a user with these rights")
                entry = msgspec.structs.replace(entry, feed=user.feed)
        after = UserChanges(before.version + 1, {**before.users, name: entry})
        if len(after.users) > USERS_MAX:
            raise Rejected(f"{USERS_MAX} user names have been used", hint="Reuse one of them.")
        put = records.put(USERS_KEY, after)
        if (await records.store.txn(Txn((unchanged(USERS_KEY, mod),), (put,)))).is_success:
            break
    applied = await records.reports(
        config.data_nodes, lambda each: each.users_version >= after.version, APPLIED_WITHIN_S
    )
    return [node for node in config.data_nodes if node not in applied]


async def store_users(store: Store) -> dict[str, Grants]:
    items = (await read_all(store, GRANTS_PREFIX)).items
    return {each.key.removeprefix(GRANTS_PREFIX): _grants(each.value) for each in items}


async def change_grants(store: Store, name: str, change: Callable[[Grants], Grants]) -> Grants:
    """Replace a store user's grants by `change(grants)`, and return the result."""
    key = GRANTS_PREFIX + name
    while True:
        items = (await store.range(key)).items
        grants = _checked(change(_grants(items[0].value) if items else Grants()))
        op = Delete(key) if grants == Grants() else Put(key, msgspec.json.encode(grants))
        compare = unchanged(key, items[0].mod if items else Revision(0))
        if (await store.txn(Txn((compare,), (op,)))).is_success:
            return grants


def _checked(grants: Grants) -> Grants:
    """Return `grants`, or raise `Rejected` if their key prefixes are not allowed."""
    prefixes = grants.read + grants.write
    if any(each.startswith(CLUSTER_PREFIX) for each in grants.write):
        raise Rejected(
            f"only nodes and administrators may write below {CLUSTER_PREFIX}",
            hint="Grant it with --read, or choose another prefix.",
        )
    if len(prefixes) > PREFIXES_MAX:
        raise Rejected(f"a user can have {PREFIXES_MAX} prefixes", hint="Grant a common prefix.")
    if any(not each.isprintable() or len(each.encode()) > KEY_BYTES_MAX for each in prefixes):
        raise Rejected("invalid prefix", hint=f"Use up to {KEY_BYTES_MAX} bytes of printable text.")
    return grants


def _grants(value: bytes) -> Grants:
    return msgspec.json.decode(value, type=Grants)


def _with_file(config: Config, changes: UserChanges) -> dict[str, User]:
    """Return the users of the configured users file, with the store's `changes` applied."""
    return merged(users_in(config.users_path) if config.users_path else {}, changes)
