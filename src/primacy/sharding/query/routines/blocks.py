"""Plans PostgreSQL's DO blocks: on the first shard, or on all if they only change the schema.

Each shard runs a block with schema changes by itself, so the rest of such a block must not depend
on rows, which differ between the shards. `found` is a list of tokens. `scan` finds what a text
names itself, and `reach` also what it can use through routines and views. Their `unknown` says why
it may use more, as with dynamic SQL.
"""

from primacy.sharding.query.analysis.code import SCHEMA_COMMANDS, reach, scan
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import find, identifier, top_level
from primacy.sqlwire.lexer import Token

_LABEL = "the DO block"
_DATA_COMMANDS = ("INSERT", "UPDATE", "DELETE", "MERGE", "COPY", "TRUNCATE", "PERFORM", "CALL")


def block_body(found: list[Token]) -> str:
    """Return the code of a DO statement from its tokens, or refuse it unless it is PL/pgSQL."""
    rest = [each for each in found[1:] if each.text != ";"]
    if (index := find(rest, "LANGUAGE")) < len(rest) - 1:
        if (language := identifier(rest[index + 1], "postgresql").lower()) != "plpgsql":
            raise refused(f"{_LABEL} is written in {language}", "Use PL/pgSQL.")
        del rest[index : index + 2]
    text = rest[0].text if len(rest) == 1 and rest[0].kind == "string" else ""
    if text.startswith("$"):
        # The length of the opening `$tag$`.
        tag = text.index("$", 1) + 1
        return text[tag:-tag]
    if text.startswith("'"):
        return identifier(rest[0], "postgresql")
    raise refused(f"{_LABEL} cannot be read", "Write DO $$ ... $$.")


def schema_statements(context: Context, body: str) -> list[str]:
    """The schema changes in a block. If it has any, the rest must do the same on every shard."""
    if not (uses := scan(context.catalog, body)).commands & SCHEMA_COMMANDS:
        return []
    # Separate the schema changes from the rest of the block, which is checked below.
    statements = []
    rest: list[str] = []
    found = top_level(body, context.engine)
    while found:
        # Whether the next token begins a statement.
        is_first = not rest or rest[-1].upper() in (";", "BEGIN", "THEN", "ELSE", "LOOP")
        if is_first and found[0].keyword in SCHEMA_COMMANDS:
            end = next((n for n, each in enumerate(found) if each.text == ";"), len(found))
            statements.append(body[found[0].start : found[end - 1].end])
            del found[:end]
        else:
            rest.append(found.pop(0).text)
    other = reach(context.catalog, code := " ".join(rest))
    has_data_commands = find(remaining := top_level(code, context.engine), *_DATA_COMMANDS) < len(
        remaining
    )
    if unknown := uses.unknown or other.unknown:
        raise refused(f"{_LABEL} {unknown}", "Send its statements directly.")
    if other.reads or has_data_commands or other.commands & {*SCHEMA_COMMANDS, "DO", "SET"}:
        raise refused(
            f"{_LABEL} both changes the schema and uses rows or settings",
            "Send the schema changes in a block or statement of their own.",
        )
    return statements
