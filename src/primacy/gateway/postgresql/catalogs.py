"""Hides primacy's own objects from queries on the system catalogs. No I/O.

A catalog that a query names is replaced with a WITH query of the same name that leaves them out.
This is for tools that list or dump a database, and is no access control.

For example, `SELECT nspname FROM pg_catalog.pg_namespace` becomes:

    WITH "pg_namespace" AS NOT MATERIALIZED
        (SELECT * FROM pg_catalog.pg_namespace WHERE nspname NOT IN ('primacy', 'primacy_shard'))
    SELECT nspname FROM pg_namespace
"""

import re
from functools import lru_cache

from primacy.sharding.query.sql.lexer import identifier, without_comments
from primacy.sqlwire.lexer import Token

_ENGINE = "postgresql"
_CACHED_CHARS_MAX = 20_000
_NAMES = "('primacy', 'primacy_shard')"
_SCHEMAS = f"(SELECT oid FROM pg_catalog.pg_namespace WHERE nspname IN {_NAMES})"


def _by_oid(schema: str, name: str) -> str:
    """Return the filter for a catalog, given its columns for the schema's OID and the name."""
    return f"{schema} <> ALL (ARRAY{_SCHEMAS}) AND {name} !~ '^_?_primacy_'"


def _by_name(schema: str, name: str = "") -> str:
    """Return the filter for a catalog, given its columns for the schema's name and the name."""
    return f"{schema} NOT IN {_NAMES}" + (name and f" AND {name} !~ '^_primacy_'")


_FILTERS = {
    "pg_catalog": {
        "pg_namespace": _by_name("nspname"),
        "pg_class": _by_oid("relnamespace", "relname"),
        "pg_proc": _by_oid("pronamespace", "proname"),
        "pg_type": _by_oid("typnamespace", "typname"),
        "pg_constraint": _by_oid("connamespace", "conname"),
        "pg_statistic_ext": _by_oid("stxnamespace", "stxname"),
        "pg_trigger": "tgname !~ '^_primacy_' AND tgrelid NOT IN"
        f" (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace IN {_SCHEMAS})",
        "pg_policy": "polname !~ '^_primacy_'",
        "pg_rewrite": "ev_class NOT IN"
        f" (SELECT oid FROM pg_catalog.pg_class WHERE relnamespace IN {_SCHEMAS})",
        **dict.fromkeys(
            ("pg_tables", "pg_indexes", "pg_stats"), _by_name("schemaname", "tablename")
        ),
        **dict.fromkeys(("pg_views", "pg_sequences", "pg_policies"), _by_name("schemaname")),
        **dict.fromkeys(
            (f"pg_{a}_user_{b}" for a in ("stat", "statio") for b in ("tables", "indexes")),
            _by_name("schemaname", "relname"),
        ),
    },
    "information_schema": {
        **dict.fromkeys(
            [
                "tables",
                "columns",
                "views",
                "table_constraints",
                "key_column_usage",
                "constraint_column_usage",
                "table_privileges",
                "role_table_grants",
            ],
            _by_name("table_schema", "table_name"),
        ),
        "schemata": _by_name("schema_name"),
        "sequences": _by_name("sequence_schema"),
        "routines": _by_name("routine_schema", "routine_name"),
        "triggers": _by_name("trigger_schema", "trigger_name"),
    },
}
_MAY_NAME = re.compile("pg_|information_schema", re.IGNORECASE).search
_SYSTEM_COLUMNS = ("tableoid", "xmin", "ctid")
_COMPUTED_SETTING = re.compile(
    r"(SELECT (?:pg_catalog\.)?set_config\()name(, '[^']*', false\) FROM pg_settings"
    r" WHERE name = ('\w+'))"
)
"""How pg_dump changes a setting that not all versions have. The planner needs a literal name."""


def without_own_objects(query: str) -> str:
    """Return the query with filtered catalogs, or the very same object if it names none."""
    if not _MAY_NAME(query):
        return query
    rewrite = _rewritten if len(query) > _CACHED_CHARS_MAX else _remembered
    return rewrite(query) or query


def _rewritten(query: str) -> str:
    """Return the new query, or "" if it needs no change."""
    if setting := _COMPUTED_SETTING.fullmatch(query):
        # Replace the column `name` with the literal from the WHERE clause.
        return setting.expand(r"\1\3\2")
    tokens = list(without_comments(query, _ENGINE))
    names = [identifier(e, _ENGINE) if e.kind in ("word", "quoted") else e.text for e in tokens]
    if not tokens or {"insert", "update", "delete"} & {each.keyword.lower() for each in tokens}:
        return ""
    used = _catalogs(names)
    if not used:
        return ""
    system_columns = "".join(f", {each}" for each in _SYSTEM_COLUMNS if each in names)
    queries = ", ".join(
        f'"{name}" AS NOT MATERIALIZED (SELECT *{system_columns if _is_table(name) else ""}'
        f" FROM {schema}.{name} WHERE {_FILTERS[schema][name]})"
        for name, schema in used.items()
    )
    # If the query has a WITH clause, ours go right after its WITH or WITH RECURSIVE.
    skipped = 0 if tokens[0].keyword != "WITH" else 1 + (names[1:2] == ["recursive"])
    # Only text after the WITH is removed, so `start` is valid in `body` too.
    body = _unqualified(query, tokens, names, used)
    start = tokens[skipped - 1].end if skipped else 0
    return f"{query[:start]} {queries}, {body[start:]}" if skipped else f"WITH {queries} {body}"


_remembered = lru_cache(maxsize=256)(_rewritten)


def _is_table(name: str) -> bool:
    """Whether one of `_FILTERS` is a table. The others are views, which have no system columns."""
    return name.startswith("pg_") and (name == "pg_class" or not name.endswith("s"))


def _catalogs(names: list[str]) -> dict[str, str]:
    """The schema of each catalog that is named, unless the query has its own use for the name."""
    used: dict[str, str] = {}
    taken = set()
    # Each name is seen with the two tokens before it and the two after it.
    padded = ["", "", *names, "", ""]
    for index, name in enumerate(names):
        schema, before, _, *after = padded[index : index + 5]
        if before == "." and name in _FILTERS.get(schema, ()):
            used[name] = schema
        elif before != "." and name in _FILTERS["pg_catalog"] and after != ["as", "("]:
            used[name] = "pg_catalog"
        elif before in ("from", "join", "with", "recursive") or (before == "," and after[0] != "."):
            # The query defines this name, or reads another table of that name.
            taken.add(name)
    return {name: schema for name, schema in used.items() if name not in taken}


def _unqualified(query: str, found: list[Token], names: list[str], used: dict[str, str]) -> str:
    """Remove the schema before each replaced catalog, so that the name means the WITH query."""
    parts = []
    end = 0
    for index, name in enumerate(names[2:]):
        if names[index : index + 2] == [used.get(name), "."]:
            parts.append(query[end : found[index].start])
            end = found[index + 2].start
    return "".join(parts) + query[end:]
