"""Gives each client a temporary database of its own, on connections that clients share.

Between its transactions, a client's session keeps that database as an image in memory. The image is
copied into `temp` of the connection that runs the client's next statement. It is never logged.
"""

import weakref
from contextlib import closing
from dataclasses import dataclass, field

import apsw

from primacy.engines.sqlite.storage import temporary_notes
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.schema import OWN
from primacy.errors import Rejected
from primacy.sqlwire.function_calls import uses_function
from primacy.sqlwire.keywords import PRAGMAS_WRITTEN, code_tokens, folded, name_of
from primacy.sqlwire.protocol import NAME_CHARS_MAX, TEMPORARY_NAMES_MAX
from primacy.sqlwire.quoting import quoted

CONNECTION_BYTES_MAX = 32 << 20
SERVER_BYTES_MAX = 512 << 20
"""The size limits of one image, and of all images in the process."""

_PAGE_BYTES = 4096
_ENTRIES = "SELECT type, name, tbl_name, sql FROM sqlite_temp_schema WHERE type <> 'trigger'"
_SMALLER = "Drop temporary tables that are no longer needed, or use an ordinary table."

_image_sizes: dict[int, int] = {}
"""The size of every live `Image` by its `id`, for the limit on all of them together."""


@dataclass(frozen=True, eq=False)
class Image:
    """The committed contents of one client's temporary database."""

    data: bytes = field(repr=False)
    names: tuple[str, ...]
    """The names of its tables and views in lower case, and notes of its other objects
    (`temporary_notes.py`).
    """
    reported_losses: set[str] = field(default_factory=set)
    """The tables that were lost with an earlier connection, and of whose loss the client knows."""

    def __post_init__(self) -> None:
        _image_sizes[id(self)] = len(self.data)
        weakref.finalize(self, _image_sizes.pop, id(self), None)


EMPTY = Image(b"", ())


class TemporaryDatabase:
    """The database `temp` of one connection. Use it from the thread that uses the connection."""

    def __init__(self, connection: apsw.Connection, rules: Authorizer) -> None:
        self.image = EMPTY
        """The image that was loaded last."""
        self.is_changed = False
        """Whether the database may differ from `image`."""
        self.is_in_use = False
        """Whether it has a client's data, so that no other client may use it before `load`."""
        self.names: tuple[str, ...] = ()
        """The tables and views that exist now, or would exist after a rollback."""
        self.entries: dict[str, tuple[str, str]] = {}
        """The type and the definition of each object, by its lower-case name."""
        self.refusal = ""
        """Why the current request may not define temporary objects."""
        self._current_names: tuple[str, ...] = ()
        """Like `names`, but without those that the open transaction has dropped."""
        self._connection = connection
        self._rules = rules

    def holds(self, image: Image) -> bool:
        """Whether the database has exactly the contents of `image`, which then needs no loading."""
        return image is self.image and not self.is_changed

    def load(self, image: Image) -> None:
        """Replace the contents. No open transaction may have used them."""
        connection = self._connection
        self.begin_change()
        with closing(apsw.Connection(":memory:")) as source:
            if image.data:
                source.deserialize("main", image.data)
            with connection.backup("temp", source, "main") as backup:
                backup.step()
        connection.authorizer = connection.authorizer  # Cached statements must resolve names again.
        self.image = image
        self.refresh()
        self.is_changed = False
        self.is_in_use = image is not EMPTY

    def begin_change(self) -> None:
        """Mark the database as changed and as a client's, and set its size limit."""
        if not self.is_in_use:
            page_count = CONNECTION_BYTES_MAX // _PAGE_BYTES
            with self._rules.as_caller(Caller.OWN):
                self._connection.pragma("max_page_count", page_count, schema="temp")
                self._connection.pragma("cache_size", 2 * page_count, schema="temp")
        self.is_changed = self.is_in_use = True

    def refresh(self) -> None:
        """Read the schema again, after a change or a rollback. Raises `Rejected` beyond a limit."""
        rows = list(self._connection.execute(_ENTRIES))
        self.entries = {folded(name): (kind, sql or "") for kind, name, _, sql in rows}
        current = self._current_names = self._names_and_notes(rows)
        if any(name.startswith((OWN, "pragma_")) for name in self.entries):
            raise Rejected(
                f"names that begin with {OWN} or pragma_ are reserved", hint="Choose another name."
            )
        if len(current) > TEMPORARY_NAMES_MAX or any(len(n) > NAME_CHARS_MAX for n in current):
            raise Rejected(
                f"a connection can have {TEMPORARY_NAMES_MAX} temporary tables, views and indexes,"
                f" with names of up to {NAME_CHARS_MAX} characters",
                hint=_SMALLER,
            )
        self.names = tuple(sorted({*self.image.names, *current}))

    def save(self) -> Image:
        """Return the contents as the open transaction sees them."""
        if not (names := self._current_names):
            return EMPTY
        with self._rules.as_caller(Caller.OWN):
            drop_temporary_triggers(self._connection)
            data = self._connection.serialize("temp")
        growth_bytes = len(data) - len(self.image.data)
        if growth_bytes > 0 and sum(_image_sizes.copy().values()) + growth_bytes > SERVER_BYTES_MAX:
            raise Rejected(
                f"the temporary tables of all connections are limited to {SERVER_BYTES_MAX >> 20}"
                " MiB together",
                hint=_SMALLER,
            )
        return Image(data, names, self.image.reported_losses & set(names))

    def is_named_in(self, sql: str) -> bool:
        """Whether a statement may use it. The authorizer does not report every table of a join."""
        names = {*self.entries, "temp", "sqlite_temp_master", "sqlite_temp_schema"}
        return self.is_in_use and not names.isdisjoint(map(name_of, code_tokens(sql)))

    def uses(self, function: str) -> bool:
        """Whether the definition of a table or an index calls a function."""
        definitions = (sql for kind, sql in self.entries.values() if kind != "view")
        return any(uses_function(sql, function) for sql in definitions)

    def _names_and_notes(self, rows: list[tuple[str, str, str, str | None]]) -> tuple[str, ...]:
        names = set()
        for kind, name, table, _ in rows:
            if name in temporary_notes.OWN_TABLES:
                names.add(temporary_notes.note_of_own_table(name))
            elif name.startswith("sqlite_"):
                continue
            elif kind == "index":
                names.add(temporary_notes.note_of_index(folded(name), folded(table)))
            else:
                names.add(folded(name))
        with self._rules.as_caller(Caller.OWN):
            for pragma in PRAGMAS_WRITTEN:
                if value := self._connection.pragma(pragma, schema="temp"):
                    names.add(temporary_notes.note_of_header(pragma, value))
        return tuple(sorted(names))


def drop_temporary_triggers(connection: apsw.Connection) -> None:
    """Drop all temporary triggers. Only a linked site has any, and it recreates them as needed."""
    query = "SELECT name FROM sqlite_temp_schema WHERE type = 'trigger'"
    for (name,) in list(connection.execute(query)):
        connection.execute(f"DROP TRIGGER temp.{quoted(name)}")


def too_large() -> Rejected:
    return Rejected(
        f"the temporary tables of a connection are limited to {CONNECTION_BYTES_MAX >> 20} MiB",
        hint=_SMALLER,
    )
