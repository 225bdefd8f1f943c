"""Recognizes the kind of a schema change, and the tables that it renames, from its tokens.

A change of an unknown kind could leave rows on a shard that does not own them, so only the kinds
that are listed here are accepted. The patterns are matched against tokens that are joined by single
spaces, with words in upper case.
"""

import re

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import qualified_name, split_list, top_level, without_comments
from primacy.sqlwire.lexer import Token

Name = tuple[str, str]
"""A schema, which may be empty, and a table."""

_PREFIX = (
    r"(?:OR REPLACE |UNIQUE |UNLOGGED |RECURSIVE |CONSTRAINT |VIRTUAL |FULLTEXT |SPATIAL |VECTOR "
    r"|ONLINE |AGGREGATE (?=FUNCTION)|ALGORITHM = \w+ |DEFINER = \S+ (?:@ \S+ (?:\. \S+ )*|\( \) )?"
    r"|SQL SECURITY \w+ )*"
)
"""The modifiers that can stand between the verb and the kind of object."""
_COMMON = "TABLE|INDEX|VIEW|TRIGGER|FUNCTION|PROCEDURE|SEQUENCE"
_POSTGRESQL = (
    "ROUTINE|AGGREGATE|TYPE|DOMAIN|SCHEMA|EXTENSION|POLICY|COLLATION|STATISTICS|CAST|OPERATOR"
    "|TEXT SEARCH|DEFAULT PRIVILEGES|DATABASE"
)
_NOISE = ("IF", "NOT", "EXISTS", "ONLY", "COLUMN")
_MYSQL_ACTIONS = re.compile(
    r"ADD|DROP|MODIFY|CHANGE|ALTER|RENAME|CONVERT TO|ALGORITHM|LOCK|FORCE|COMMENT|DEFAULT|CHARSET"
    r"|CHARACTER|COLLATE|ROW_FORMAT|KEY_BLOCK_SIZE|STATS_\w+|PAGE_COMPRESS\w+|COMPRESSION|ENCRYPT\w+"
    r"|AUTO_INCREMENT|ENGINE (= )?INNODB|(EN|DIS)ABLE KEYS|ORDER BY|PARTITION BY|REMOVE PARTITION"
    r"|(TRUNCATE|COALESCE|REORGANIZE|ANALYZE|CHECK|OPTIMIZE|REBUILD|REPAIR) PARTITION"
)


def executed_text(sql: str, engine: str) -> str:
    """The statement with the contents of MySQL's executable comments in place of them."""
    if not DIALECTS[engine].is_mysql or "/*" not in sql:
        return sql
    return " ".join(each.text for each in without_comments(sql, engine))


def significant(sql: str, engine: str) -> list[Token]:
    """The top-level tokens, without optional words such as IF NOT EXISTS."""
    return [each for each in top_level(sql, engine) if each.keyword not in _NOISE]


def kind_of(sql: str, engine: str) -> tuple[str, str]:
    """The verb and the kind of object, such as ALTER and TABLE. Refuses an unknown kind.

    The kind is empty for COMMENT, TRUNCATE and a few forms of DROP.
    """
    first_tokens = [each for each, _ in zip(without_comments(sql, engine), range(30), strict=False)]
    start = " ".join(each.keyword or re.sub(r"\s", "_", each.text) for each in first_tokens) + " "
    kinds = f"{_COMMON}|{_POSTGRESQL}" if engine == "postgresql" else _COMMON
    if match := re.match(rf"(CREATE|ALTER|DROP|RENAME) {_PREFIX}({kinds})S? ", start):
        return match[1], match[2]
    if re.match("COMMENT ON|TRUNCATE|DROP (MATERIALIZED VIEW|RULE|FOREIGN TABLE) ", start):
        return first_tokens[0].keyword, ""
    raise refused(
        f"{' '.join(start.split()[:3])} is not supported on a sharded database",
        "docs/reference/sharded-sql.md#schema-changes lists the changes that are.",
    )


def check_mysql_action(action: list[Token]) -> None:
    """Refuse one action of an ALTER TABLE unless it is known to leave the rows on their shard.

    MariaDB and MySQL cannot undo ALTER TABLE, so its actions are judged beforehand.
    """
    text = " ".join(each.keyword or each.text.upper().strip("'`") for each in action)
    is_option = not re.match("ADD|DROP|MODIFY|CHANGE|ALTER|RENAME|ORDER", text)
    has_other_engine = is_option and re.search(r"\bENGINE (?:= )?+(?!INNODB)", text)
    if not _MYSQL_ACTIONS.match(text) or has_other_engine:
        raise refused(
            f"ALTER TABLE ... {' '.join(text.split()[:2])} is not supported for a declared table",
            "Copy the rows with INSERT ... SELECT instead.",
        )


def table_position(found: list[Token]) -> int:
    """The index of the name in CREATE, ALTER or RENAME TABLE."""
    return next(n for n, each in enumerate(found) if each.keyword in ("TABLE", "TABLES")) + 1


def renames(sql: str, engine: str) -> list[tuple[Name, Name]]:
    """The old and new names of the tables that a statement renames, in order."""
    sql = executed_text(sql, engine)
    verb, kind = kind_of(sql, engine)
    if kind != "TABLE" or verb not in ("ALTER", "RENAME"):
        return []
    tokens = significant(sql, engine)
    start = table_position(tokens)
    if verb == "RENAME":
        pairs = (
            significant(each, engine) for each in split_list(sql[tokens[start - 1].end :], engine)
        )
        return [(_name(each, 0, engine), _last_name(each, engine)) for each in pairs]
    schema, name, end = qualified_name(tokens, start, engine)
    for action in split_list(sql[tokens[end - 1].end :], engine):
        words = top_level(action, engine)
        is_rename = len(words) > 1 and words[0].keyword == "RENAME"
        # The table is renamed by `RENAME TO new`, `RENAME AS new` or `RENAME [schema.]new`. The
        # other forms rename a column or an index.
        if is_rename and (
            words[1].keyword in ("TO", "AS") or len(words) == 2 or words[2].text == "."
        ):
            new = _last_name(words, engine)
            return [((schema, name), (new[0] or schema, new[1]))]
    return []


def _name(found: list[Token], index: int, engine: str) -> Name:
    return qualified_name(found, index, engine)[:2]


def _last_name(found: list[Token], engine: str) -> Name:
    """Read the `[schema.]name` with which the tokens end."""
    return _name(found, len(found) - (3 if found[-2:-1] and found[-2].text == "." else 1), engine)
