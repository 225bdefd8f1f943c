"""What the text of a schema change says about repeating it, or finishing it late. No I/O.

`change.py` asks this when it resumes an interrupted change. `ADD COLUMN` shows in the schema, so it
is clear which shards have it. `TRUNCATE` does not, and running it an hour late would also delete
the rows of that hour. An *action* is one of the comma-separated parts of an `ALTER TABLE`.

`find(tokens, *phrases)` returns the index of the first match, or `len(tokens)` if there is none.
`== 0` therefore means that the tokens begin with one of the phrases.
"""

from primacy.sharding.query.ddl import forms
from primacy.sharding.query.sql.lexer import find, identifier, qualified_name, split_list, top_level
from primacy.sqlwire.lexer import Token, first_word

_VISIBLE_ACTIONS = {"ADD", "DROP", "MODIFY", "CHANGE", "ALTER", "RENAME", "CONVERT"}
_MODIFIERS = {"ALGORITHM", "LOCK"}
_PARTITION_ROWS = tuple(f"{verb} PARTITION" for verb in ("TRUNCATE", "DROP", "EXCHANGE", "CONVERT"))
_BEFORE_NAME = {"COLUMN", "IF", "NOT", "EXISTS", "TO"}
_NOT_A_COLUMN = {"INDEX", "KEY", "PRIMARY", "UNIQUE", "FOREIGN", "CONSTRAINT", "CHECK"}
_REPLACES_TABLE = "CREATE OR REPLACE TABLE"


def shows_in_schema(sql: str, engine: str) -> bool:
    """Whether a shard with an unchanged schema lacks the change, or can safely get it again."""
    if engine == "sqlite":
        return True
    tokens, actions = _parts(sql, engine)
    start = " ".join(each.keyword for each in tokens[:4])
    if moves_rows(sql, engine) and not start.startswith("DROP "):
        return False
    if not actions:
        is_plain = start.startswith(("CREATE ", "DROP ", "COMMENT ", "RENAME ", "ALTER VIEW"))
        return is_plain and start != "CREATE OR REPLACE SEQUENCE"
    verbs = {each[0].keyword for each in actions} - _MODIFIERS
    has_hidden = any(find(each, "PARTITION", "PARTITIONING") < len(each) for each in actions)
    return verbs <= _VISIBLE_ACTIONS and not has_hidden and not _may_cancel_out(actions)


def moves_rows(sql: str, engine: str) -> bool:
    """Whether it deletes, converts or swaps the rows or columns that its tables have by then.

    Running such a statement late would also affect what has been written in the meantime.
    """
    tokens, actions = _parts(sql, engine)
    if (
        not tokens
        or find(tokens, "TRUNCATE", "DROP TABLE", "DROP TABLES", _REPLACES_TABLE, "DO") == 0
    ):
        return bool(tokens)
    # Several renames in one statement can swap tables.
    if find(tokens, "RENAME") == 0:
        return len(forms.renames(sql, engine)) > 1
    if find(tokens, "DROP") == 0:
        return tokens[-1].keyword == "CASCADE"
    return _reuses_column(actions, engine) or any(
        find(each, *_PARTITION_ROWS, "CONVERT TABLE") == 0
        or (each[0].keyword == "ALTER" and find(each, "USING") < len(each))
        for each in actions
    )


def empties(sql: str, engine: str) -> bool:
    """Whether it only empties or replaces a table or partition, so that it can be run twice."""
    tokens, actions = _parts(sql, engine)
    if actions:
        return find(actions[0], "TRUNCATE PARTITION") == 0
    return bool(tokens) and find(tokens, "TRUNCATE", _REPLACES_TABLE) == 0


def is_idempotent(sql: str, engine: str) -> bool:
    """Whether it can simply be repeated. MariaDB and MySQL refuse to revoke a privilege twice."""
    return first_word(sql, engine) == "GRANT"


def _reuses_column(actions: list[list[Token]], engine: str) -> bool:
    """Whether a column gets the name that another loses, which hides the values written to it."""
    lost, given = set[str](), set[str]()
    for verb, *rest in actions:
        words = [each for each in rest if each.keyword not in _BEFORE_NAME]
        if not words or words[0].keyword in _NOT_A_COLUMN:
            continue
        names = [identifier(each, engine).casefold() for each in words[:2]]
        if verb.keyword == "DROP":
            lost.add(names[0])
        elif verb.keyword == "ADD" and words[0].kind == "group":
            inside = top_level(words[0].text[1:-1], engine)
            given |= {identifier(each, engine).casefold() for each in inside}
        elif verb.keyword == "ADD":
            given.add(names[0])
        elif verb.keyword in ("CHANGE", "RENAME") and names[0] != names[-1]:
            lost.add(names[0])
            given.add(names[-1])
    return bool(lost & given)


def _may_cancel_out(actions: list[list[Token]]) -> bool:
    """A column can be dropped and added again, and two can trade their names."""
    verbs = [each[0].keyword for each in actions]
    return {"ADD", "DROP"} <= set(verbs) or verbs.count("CHANGE") + verbs.count("RENAME") > 1


def _parts(sql: str, engine: str) -> tuple[list[Token], list[list[Token]]]:
    """The statement's tokens, and those of each action if it is ALTER TABLE."""
    sql = forms.executed_text(sql, engine)
    tokens = forms.significant(sql, engine)
    if find(tokens[:3], "ALTER TABLE", "ALTER ONLINE TABLE") != 0 or len(tokens) < 4:
        return tokens, []
    end = qualified_name(tokens, forms.table_position(tokens), engine)[2]
    items = split_list(sql[tokens[end - 1].end :], engine)
    return tokens, [action for each in items if (action := top_level(each, engine))]
