"""Refuses schema changes that would break routing or make the shards disagree.

For example, a shard key cannot change its type, a constraint must be one that each shard can
enforce alone, and a new column must not get its own counter on each shard. A *declared* table is
one that the map has as sharded or as a reference table. There are two checks:

- `check_result` reads the catalog after the change has run on one shard, while it can be undone.
  The server has then done the parsing.
- `check_text` looks at the tokens beforehand, for what a catalog does not show, and for changes
  that cannot be rolled back, as on MariaDB and MySQL.

`find` returns the index of a keyword, so `find(...) < len(...)` means that it occurs, and
`find(...) == 0` that it comes first.

A parenthesized part of a statement is a single token of the kind "group". A *reference* table has a
copy on every shard. `check_relation` refuses the constraints of a table that one shard cannot
enforce.
"""

from primacy.errors import Rejected
from primacy.sharding.map.encoding import check_room
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.map.tables import with_schema, with_tables
from primacy.sharding.query.analysis.code import scan
from primacy.sharding.query.catalog.model import Catalog, Fetch, ForeignKey, Relation, UniqueKey
from primacy.sharding.query.constraints import check_relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.ddl import forms
from primacy.sharding.query.ddl.placement import after_change, after_renames, is_alike
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.routines.safety import check_block
from primacy.sharding.query.sql.lexer import (
    find,
    identifier,
    qualified_name,
    quote,
    split_list,
    top_level,
    words,
)
from primacy.sharding.query.writes.determinism import (
    describes_server,
    is_nondeterministic,
    is_volatile,
)
from primacy.sqlwire.lexer import Token, first_word

_COUNTERS = {"serial", "bigserial", "smallserial", "identity", "auto_increment", "nextval"}
_DETACH_LATER = ("CONCURRENTLY", "FINALIZE")
_COPY_INSTEAD = "Create and declare a new table, then copy the rows with INSERT ... SELECT."


def check_result(
    shard_map: ShardMap, sql: str, before: Catalog, after: Catalog, first: Fetch
) -> list[Table]:
    """Check the schema that a change has produced on one shard. `first` queries the first shard.

    Returns the declarations that the map needs before the change becomes visible.
    """

    def has_rows(name: str) -> bool:
        table = ".".join(quote(each, after.engine) for each in name.split(".", 1))
        return bool(list(first(f"SELECT 1 FROM {table} LIMIT 1")))

    try:
        tables = renamed_tables(shard_map, before, sql)
        tables += after_change(with_tables(shard_map, tables), before, after, has_rows)
        new_map = with_schema(with_tables(shard_map, tables), after.map_tables())
        check_room(shard_map, new_map)
    except Rejected as error:
        raise refused(error.what, error.hint) from None
    for name, relation in after.relations.items():
        if relation is before.relations.get(name):
            continue
        old = shard_map.table(name)
        new = new_map.table(name)
        has_other_key_type = old and new and old.key_type and old.key_type != new.key_type
        if old and has_other_key_type and name in before.relations:
            raise refused(
                f"the type of the shard key {name}.{old.key} cannot change", _COPY_INSTEAD
            )
        if relation != before.relations.get(name):
            check_relation(after, new_map, relation)
    return [new_map.tables[each.name] for each in tables if each.name in new_map.tables]


def renamed_tables(shard_map: ShardMap, catalog: Catalog, sql: str) -> list[Table]:
    """The declarations that a rename needs. On PostgreSQL they are found from its result."""
    if catalog.engine == "postgresql" or first_word(sql, catalog.engine) in (
        "DO",
        "GRANT",
        "REVOKE",
    ):
        return []
    return after_renames(shard_map, catalog, forms.renames(sql, catalog.engine))


def check_text(context: Context, sql: str, *, is_transactional: bool) -> None:
    """Check a statement before it runs. Constraints are read from it if it cannot be undone."""
    engine = context.engine
    sql = forms.executed_text(sql, engine)
    verb, kind = forms.kind_of(sql, engine)
    tokens = forms.significant(sql, engine)
    if kind == "TABLE" and verb in ("CREATE", "ALTER"):
        table, rest = _declared(context, tokens, forms.table_position(tokens))
        if verb == "CREATE":
            _check_creation(context, table, rest)
        elif rest:
            for action in split_list(sql[rest[0].start :], engine):
                _check_action(context, table, action, is_transactional=is_transactional)
    elif (verb, kind) == ("CREATE", "INDEX") and not is_transactional:
        table, rest = _declared(context, tokens, find(tokens, "ON") + 1)
        if table and find(tokens[:4], "UNIQUE") < len(tokens[:4]):
            unique = UniqueKey("of the index", _columns(rest, engine))
            check_relation(context.catalog, context.map, Relation(table.name, unique_keys=[unique]))
    elif (verb, kind) == ("CREATE", "SCHEMA") and find(tokens, "CREATE", start=1) < len(tokens):
        raise refused("CREATE SCHEMA cannot contain other statements", "Send them one by one.")


def check_without_running(context: Context, sql: str) -> None:
    """Refuse a statement for what its text shows, including the constraints of a new table."""
    check_text(context, sql, is_transactional=False)
    sql = forms.executed_text(sql, context.engine)
    if forms.kind_of(sql, context.engine) == ("CREATE", "TABLE"):
        tokens = forms.significant(sql, context.engine)
        table, rest = _declared(context, tokens, forms.table_position(tokens))
        if table and rest and rest[0].kind == "group":
            for item in split_list(rest[0].text[1:-1], context.engine):
                added = forms.significant(f"ADD {item}", context.engine)
                if len(added) > 1:
                    relation = _constraints(table, added, context.engine)
                    check_relation(context.catalog, context.map, relation)


def _check_creation(context: Context, table: Table | None, rest: list[Token]) -> None:
    """Refuse a CREATE TABLE that is filled by a query, or has an unsuitable MySQL engine.

    `rest` are the tokens after the table's name.
    """
    is_query = (
        first_word(e.text.lstrip("( "), context.engine) in ("SELECT", "WITH")
        for e in rest[:2]
        if e.kind == "group"
    )
    if find(rest, "AS", "SELECT", "TABLE", "VALUES ROW") < len(rest) or any(is_query):
        raise refused("CREATE TABLE ... AS would give each shard different rows", _COPY_INSTEAD)
    if table and context.is_mysql and (index := find(rest, "ENGINE")) < len(rest):
        forms.check_mysql_action(rest[index : index + 3])


def _declared(
    context: Context, tokens: list[Token], index: int
) -> tuple[Table | None, list[Token]]:
    """Return the table named at `index`, or None unless it is declared, and the later tokens."""
    schema, name, end = qualified_name(tokens, index, context.engine)
    relation = context.catalog.find(schema, name)
    table = context.table_of(relation) if relation else context.map.table(name)
    return table if table and table.scheme != "unsharded" else None, tokens[end:]


def _check_exchange(context: Context, table: Table | None, tokens: list[Token]) -> bool:
    """Check an action that trades rows with another table. Returns whether it is one."""
    if find(tokens, "DETACH PARTITION") == 0 and table and tokens[-1].keyword in _DETACH_LATER:
        raise refused(
            f"a partition of {table.name} cannot be detached {tokens[-1].text.lower()}",
            f"Leave {tokens[-1].keyword} out.",
        )
    if find(tokens, "EXCHANGE PARTITION", "CONVERT PARTITION", "CONVERT TABLE") > 0:
        return False
    other = _declared(context, tokens, find(tokens, "TABLE") + 1)[0]
    if not is_alike(table or Table(name=""), other or Table(name="")):
        raise refused(
            "a partition can trade rows only with a table that is distributed in the same way",
            "Declare that table first, with `primacy shard table`.",
        )
    return True


def _check_action(
    context: Context, table: Table | None, action: str, *, is_transactional: bool
) -> None:
    """Check one of the comma-separated actions of ALTER TABLE. `table` is None unless declared.

    It must not call a routine that needs other shards, change the shard key, fill existing rows
    with values that depend on the shard, or add a constraint that spans shards.
    """
    tokens = forms.significant(action, context.engine)
    if len(tokens) < 2 or _check_exchange(context, table, tokens):
        return
    verb = tokens[0].keyword
    has_using = find(tokens, "USING") < len(tokens)
    if verb == "ADD" or has_using:
        called = scan(context.catalog, action).calls & context.catalog.routines.keys()
        code = " ".join(f"{context.quote(name)}()" for name in called)
        check_block(context, code, "the statement", is_on_first=table is None)
    if table is None:
        return
    if context.is_mysql:
        forms.check_mysql_action(tokens)
    if verb == "RENAME" and (len(tokens) == 2 or tokens[1].keyword in ("TO", "AS")):
        return
    names_shard_key = context.column_key(
        identifier(tokens[1], context.engine)
    ) == context.column_key(table.key)
    is_text_key = table.key_type is not None and table.key_type.kind == "text"
    changes_column = has_using or verb in ("MODIFY", "CHANGE", "DROP", "RENAME")
    if (names_shard_key and changes_column) or (verb == "CONVERT" and is_text_key):
        raise refused(f"the shard key {table.name}.{table.key} cannot be changed", _COPY_INSTEAD)
    # Any word may name a domain, whose default then fills the column.
    domains = {identifier(each, context.engine).lower() for each in tokens[2:]}
    defaults = " ".join(context.catalog.routines[n] for n in domains & context.catalog.implicit)
    used_words = {each.keyword.lower() for each in tokens[2:]} | words(defaults, context.engine)
    is_counter = bool(used_words & _COUNTERS)
    if (verb == "ADD" or has_using) and (
        is_counter or (not table.is_sharded and _may_differ(context, f"{action} {defaults}"))
    ):
        raise refused(
            "each shard would compute its own values for the existing rows",
            "Change the type with an expression that uses only the row, and then run UPDATE."
            if has_using
            else "Add the column without a default, fill it with UPDATE, and then set the default.",
        )
    if not is_transactional and verb != "DROP":
        check_relation(context.catalog, context.map, _constraints(table, tokens, context.engine))


def _may_differ(context: Context, action: str) -> bool:
    """Whether the action may compute other values on each shard."""
    if context.is_mysql:  # All shards are given the same time.
        return is_volatile(context, action)
    return is_nondeterministic(context, action) or describes_server(context, action)


def _constraints(table: Table, tokens: list[Token], engine: str) -> Relation:
    """The constraints that one action of MySQL's ALTER TABLE adds."""
    relation = Relation(table.name)
    if tokens[1].kind == "group":
        if words(tokens[1].text, engine) & {"unique", "primary", "references"}:
            raise refused(
                "constraints in a list of new columns cannot be checked", "Use one ADD for each."
            )
        return relation
    is_column = tokens[1].keyword not in ("CONSTRAINT", "UNIQUE", "PRIMARY", "FOREIGN")
    columns = (identifier(tokens[1], engine),) if is_column else _columns(tokens, engine)
    if find(tokens, "UNIQUE", "PRIMARY KEY") < len(tokens):
        relation.unique_keys.append(UniqueKey("being added", columns))
    if (index := find(tokens, "REFERENCES")) < len(tokens):
        _, parent, end = qualified_name(tokens, index + 1, engine)
        changes_child = find(tokens, "UPDATE CASCADE", "SET", start=end) < len(tokens)
        relation.foreign_keys.append(
            ForeignKey(columns, parent, _columns(tokens[end:], engine), changes_child)
        )
    return relation


def _columns(tokens: list[Token], engine: str) -> tuple[str, ...]:
    """The plain columns in the first parenthesized list."""
    group = next((each.text[1:-1] for each in tokens if each.kind == "group"), "")
    items = (top_level(each, engine) for each in split_list(group, engine))
    return tuple(
        identifier(item[0], engine)
        for item in items
        if item and all(each.keyword in ("ASC", "DESC") for each in item[1:])
    )
