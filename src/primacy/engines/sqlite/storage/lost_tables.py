"""Stands in for the temporary tables that a client had on an earlier server.

Each name becomes a temporary view of a table that cannot exist. SQLite then resolves the name as
before, so it never reaches a permanent table, and every use fails with an error that is recognized
here. The client can drop the table or create it again.

For a lost table `t`, this *placeholder* is `CREATE VIEW "t" AS SELECT * FROM _primacy_lost_74`,
where 74 is the name in hexadecimal. A loss is *reported* once the client has had the error for it.

`temporary` is the client's temporary database. Its `entries` map each lower-case name to a type and
a definition, and its `image` is the saved copy. A lost index has a placeholder too, whose name
begins with `index_prefix` of the index and ends with `table_suffix` of its table.
"""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager

import apsw

from primacy.engines.sqlite.storage import temporary_notes
from primacy.engines.sqlite.storage.schema import OWN
from primacy.engines.sqlite.storage.temporary import Image, TemporaryDatabase
from primacy.errors import Rejected
from primacy.sqlwire.keywords import code_tokens, first_word, name_of
from primacy.sqlwire.protocol import TEMPORARY_LOST
from primacy.sqlwire.quoting import quoted

_MISSING = f"{OWN}lost_"
# SQLite's error for the use of a placeholder, which has the lost name in hexadecimal.
_ERROR = re.compile(rf"no such table: (?:\w+\.)?{_MISSING}((?:[0-9a-f]{{2}})*)$")
# Its errors for statements that need a table, and find the placeholder's view.
_NOT_A_TABLE = re.compile(r"may not be (?:altered|indexed)$|to a view$|(?:of|from) view ")
# These two match a statement's tokens, joined by spaces, up to the object's name. The number of
# spaces in the match is therefore the name's index among the tokens.
_COLUMN_LIST = re.compile(r"pragma (?:temp \. )?table_x?info [(=] ")
_HEAD = re.compile(
    r"drop (?:table|view|index) (?:if exists )?(?:temp \. )?"
    r"|create temp(?:orary)? (?:table|view) (?:if not exists )?(?:temp \. )?"
    r"|create (?:table|view) (?:if not exists )?temp \. "
)


def image_of_lost(names: tuple[str, ...]) -> Image:
    """Build a temporary database with placeholders for the names that a client has presented."""
    try:
        with closing(apsw.Connection(":memory:")) as scratch:
            # Some of the names are *notes* of things other than tables, which can be recreated.
            for script in filter(None, map(temporary_notes.script_of, names)):
                scratch.execute(script)
            for name in names:
                if temporary_notes.script_of(name) is None:
                    scratch.execute(_placeholder(name))
            return Image(scratch.serialize("main"), names)
    except (apsw.Error, ValueError) as error:
        raise Rejected(
            f"the connection's state is invalid: {error}", hint="Open another connection."
        ) from error


def explain_loss(error: apsw.Error, temporary: TemporaryDatabase, sql: str = "") -> None:
    """Raise a clear error if this one comes from the use of a lost table."""
    if missing := _ERROR.search(str(error)):
        name = bytes.fromhex(missing[1]).decode(errors="replace")
    elif _NOT_A_TABLE.search(str(error)):
        names = map(name_of, code_tokens(sql))
        name = next((each for each in names if _is_lost(each, temporary)), "")
    else:
        return
    if temporary.is_in_use and _is_lost(name, temporary):
        temporary.image.reported_losses.add(name)
        raise Rejected(
            f"the temporary table or view {name} was lost when the connection was reopened,"
            " for example after a change of primary",
            hint=TEMPORARY_LOST,
        ) from error


def asks_for_reported_loss(sql: str, temporary: TemporaryDatabase) -> bool:
    """Whether a pragma lists the columns of a table that its client knows to be lost.

    Libraries test in this way whether a table exists, before they create it.
    """
    if not temporary.image.reported_losses or first_word(sql) != "PRAGMA":
        return False
    words = [name_of(each) for each in code_tokens(sql)]
    head = _COLUMN_LIST.match(" ".join(word.replace(" ", "_") for word in words))
    name = words[head[0].count(" ")] if head else ""
    return name in temporary.image.reported_losses and _is_lost(name, temporary)


@contextmanager
def valid_placeholders(
    sql: str, connection: apsw.Connection, temporary: TemporaryDatabase
) -> Iterator[None]:
    """Make the placeholders valid views during an ALTER TABLE, which would otherwise fail.

    After an error, the caller must roll back.
    """
    is_needed = temporary.is_in_use and first_word(sql) == "ALTER"
    lost = [name for name in temporary.entries if _is_lost(name, temporary)] if is_needed else []
    for name in map(quoted, lost):
        connection.execute(f"DROP VIEW temp.{name}; CREATE TEMP VIEW {name} AS SELECT NULL")
    yield
    for name in lost:
        definition = _placeholder(name).replace("CREATE", "CREATE TEMP", 1)
        connection.execute(f"DROP VIEW temp.{quoted(name)}; {definition}")


def replaced_placeholders(sql: str, temporary: TemporaryDatabase) -> list[str]:
    """Return the placeholders of the object that a statement drops or creates again.

    A table takes those of its indexes with it. CREATE ... IF NOT EXISTS replaces nothing until the
    loss has been reported, because the client would still expect its rows to be there.
    """
    if first_word(sql) not in ("CREATE", "DROP"):
        return []
    tokens = [each for each in code_tokens(sql) if each.text != ";"]
    words = [name_of(each) for each in tokens]
    head = _HEAD.match(" ".join(word.replace(" ", "_") for word in words))
    if head is None:
        return []
    name, *rest = words[head[0].count(" ") :]
    if words[0] == "drop" and rest:
        return []
    lost = [each for each in temporary.entries if _is_lost(each, temporary)]
    if words[1] == "index":
        # If a new index has that name by now, the statement drops that one.
        is_replaced = temporary.entries.get(name, ("", ""))[0] == "index"
        prefix = temporary_notes.index_prefix(name)
        return [each for each in lost if each.startswith(prefix) and not is_replaced]
    is_unaware = "if not exists" in head[0] and name not in temporary.image.reported_losses
    if name not in lost or is_unaware:
        return []
    return [name, *(each for each in lost if each.endswith(temporary_notes.table_suffix(name)))]


def _is_lost(name: str, temporary: TemporaryDatabase) -> bool:
    return temporary.entries.get(name) == ("view", _placeholder(name))


def _placeholder(name: str) -> str:
    return f"CREATE VIEW {quoted(name)} AS SELECT * FROM {_MISSING}{name.encode().hex()}"
