"""A sharded database on this machine: several clusters, with the map in the first one's store.

This module implements `GroupKind` for `primacy up --shards`. `local/group.py` describes its
functions and calls them.
"""

import asyncio
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace
lazy from psycopg.sql import SQL, Identifier

from primacy.coordination.api import Store
from primacy.errors import NotFound, Rejected
from primacy.local import gateway
from primacy.local.cluster import Cluster, run_blocking
from primacy.local.engines import share_password, user
from primacy.local.group import Group, local_group
from primacy.local.options import ClusterOptions
from primacy.node.store.access import store_of
from primacy.operations.sharding import sharded_url
from primacy.sharding.map.storage import read_map
lazy from primacy.local.engines.postgresql import superuser
lazy from primacy.sharding.admin.shards import add_shard
lazy from primacy.sharding.dumps.base import Step
lazy from primacy.sharding.dumps.postgresql_roles import missing_roles
lazy from primacy.sharding.restore.attaching import attach_shard, is_waiting
lazy from primacy.sharding.restore.restoring import read_manifest

NEXT_STEPS = {
    "primacy shard table accounts --key id --by hash": "declare a sharded table",
    "primacy shard status": "show shards, tables and ranges",
}


def local_shards(shards: int = 2, **options: Any) -> AbstractContextManager[Group]:
    """Run a sharded database for a `with` block, with the options of `local_cluster`.

    The result has the `url` for `primacy.connect`, and `members`, the clusters by name.
    """
    return local_group("shards", shards, **options)


def member_name(index: int) -> str:
    return f"s{index + 1}"


def restored_names(source: Path, count: int | None = None) -> list[str]:
    """The shards in a directory that `primacy restore` has created. Empty for any other source."""
    manifest = read_manifest(source)
    if manifest is not None and count not in (None, len(manifest.shards)):
        hint = "Leave --shards out. You can add shards once these are running."
        raise Rejected(f"{source} holds {len(manifest.shards)} shards, not {count}", hint=hint)
    return manifest.shards if manifest else []


def member_options(_name: str, options: ClusterOptions) -> ClusterOptions:
    if options.store_only:
        raise Rejected("shards need a database", hint="Leave --store-only out.")
    return options


def created(group: Group, name: str) -> None:
    """Give a new shard the first one's password, so that one login works on all shards."""
    if not group.first.config.engine.is_builtin:
        share_password(group.first.config, group.members[name].config)


def join(group: Group, new: list[str]) -> None:
    """Enter the members `new` in the shard map, or attach them if they come from a restore."""

    async def add_all() -> None:
        url = sharded_url(group.first.config)
        async with store_of(group.first.config) as store:
            for name in new:
                member = group.members[name]
                shard = url.new_shard(name, member.url)
                shard = replace(shard, is_single_node=len(member.nodes) == 1)
                if name not in group.record.restored and not await _is_shard(store, name):
                    await asyncio.to_thread(_copy_roles, group, name)
                if name not in group.record.joined:
                    await asyncio.to_thread(_allow_moves, member)
                is_restored = name in group.record.restored and await is_waiting(store)
                register = attach_shard if is_restored else add_shard
                await register(store, url, shard, group.progress)

    run_blocking(add_all())


async def _is_shard(store: Store, name: str) -> bool:
    try:
        return name in (await read_map(store)).shards
    except NotFound:
        return False


def _allow_moves(member: Cluster) -> None:
    """Let a PostgreSQL shard's user suspend triggers and foreign keys, which moving rows needs."""
    if member.config.cluster.engine != gateway.ENGINE:
        return
    grant = SQL("GRANT SET ON PARAMETER session_replication_role TO {}")
    with superuser(member.config, member.primary, options="-c synchronous_commit=on") as admin:
        admin.execute(grant.format(Identifier(user(member.config))))


def _copy_roles(group: Group, name: str) -> None:
    """Copy the first PostgreSQL shard's roles to a new one.

    This uses the superuser, since the user of a local cluster may not create roles.
    """
    first, new = group.first, group.members[name]
    if first.config.cluster.engine != gateway.ENGINE or name == member_name(0):
        return
    url = urlsplit(first.url)
    database = url.path.removeprefix("/")
    options = "-c search_path=pg_catalog -c TimeZone=UTC"
    with (
        superuser(first.config, first.primary, database, options=options) as source,
        superuser(new.config, new.primary, database, options=options) as target,
    ):
        for entry in missing_roles(
            lambda sql: source.execute(sql).fetchall(),
            lambda sql: target.execute(sql).fetchall(),
            url.username or "",
        ):
            for sql in Step(entry, entry.create).executable():
                target.execute(sql)


def resized(group: Group) -> None:
    """Record the shards' new addresses, and whether they have replicas."""

    async def outdated() -> list[str]:
        url = sharded_url(group.first.config)
        async with store_of(group.first.config) as store:
            shards = (await read_map(store)).shards
        return [
            name
            for name, member in group.members.items()
            if name in shards
            if shards[name].is_single_node != (len(member.nodes) == 1)
            or shards[name].url != url.new_shard(name, member.url).url
        ]

    join(group, run_blocking(outdated()))


def describe(group: Group) -> dict[str, Any]:
    first = group.first
    return {
        "url": sharded_url(first.config).render(),
        "store_url": first.store_url,
        "config": str(first.config_path),
        "dashboard_url": first.dashboard_url,
        "engine": first.config.cluster.engine,
    }


def served(group: Group) -> dict[str, Any]:
    if group.first.config.cluster.engine != gateway.ENGINE:
        return {}
    return {"postgres_url": gateway.postgres_url([each.config for each in group.members.values()])}
