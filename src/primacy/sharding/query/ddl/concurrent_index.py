"""Finds what an unfinished CREATE INDEX CONCURRENTLY has left on PostgreSQL shards. No I/O.

A build that fails leaves an invalid index, so the statement cannot simply be repeated there. It is
undone on all shards instead, which also keeps a valid copy from hiding an invalid one.
"""

from collections.abc import Mapping
from dataclasses import replace

from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.ddl.journal import Pending
from primacy.sharding.query.drift import fingerprint
from primacy.sharding.query.sql.lexer import find, top_level


def is_concurrent_build(sql: str, engine: str) -> bool:
    forms = ("CREATE INDEX CONCURRENTLY", "CREATE UNIQUE INDEX CONCURRENTLY")
    return engine == "postgresql" and find(top_level(sql, engine), *forms) == 0


def undoing_statements(pending: Pending, catalogs: Mapping[str, Catalog]) -> dict[str, str]:
    """For each shard that has gained the index, the statement that drops it.

    The result is empty if the index is valid on all shards, or exists on none.
    """
    # The indexes that are invalid somewhere, or that some shard lacks.
    suspects = {
        label
        for catalog in catalogs.values()
        for label, definition in catalog.definitions.items()
        if label.startswith("index ")
        if definition.endswith(" INVALID")
        or any(label not in other.definitions for other in catalogs.values())
    }
    # An index is the build's own if the schema without it is the one from before the change.
    return {
        shard: _drop(catalog.definitions[label])
        for shard, catalog in catalogs.items()
        for label in suspects & catalog.definitions.keys()
        if fingerprint(_without(catalog, label)) == pending.before.get(shard)
    }


def _without(catalog: Catalog, label: str) -> Catalog:
    definitions = dict(catalog.definitions)
    del definitions[label]
    return replace(catalog, definitions=definitions)


def _drop(definition: str) -> str:
    """Return the DROP for an index that the server prints as `CREATE INDEX i ON schema.t ...`."""
    tokens = top_level(definition, "postgresql")
    on = find(tokens, "ON")
    return f"DROP INDEX CONCURRENTLY IF EXISTS {tokens[on + 1].text}.{tokens[on - 1].text}"
