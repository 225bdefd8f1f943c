"""The attributes that blocking and asyncio connections and cursors have in common."""

from collections.abc import Callable
from typing import Any

from primacy.driver.exceptions import NotSupportedError, ProgrammingError
from primacy.driver.results import Results
from primacy.driver.rows import Described, RowFactory
from primacy.driver.session import Session
from primacy.sqlwire.protocol import Row

LEGACY_TRANSACTION_CONTROL = -1


class ConnectionAttributes:
    """The properties of a connection."""

    _session: Session
    text_factory: Callable[[bytes], object] = str
    """Called with the UTF-8 bytes of each TEXT value, as in sqlite3."""

    @property
    def autocommit(self) -> int:
        """True or `LEGACY_TRANSACTION_CONTROL`, as in sqlite3. False is not supported."""
        return True if self._session.is_autocommit else LEGACY_TRANSACTION_CONTROL

    @autocommit.setter
    def autocommit(self, value: int) -> None:
        if value is not True and value != LEGACY_TRANSACTION_CONTROL:
            raise NotSupportedError(
                f"autocommit = {value!r} is not supported",
                hint="Use True or LEGACY_TRANSACTION_CONTROL. A transaction that is always open "
                "would block every other writer.",
            )
        if value is True and self.in_transaction:
            self._commit_now()
        self._session.is_autocommit = value is True

    def _commit_now(self) -> None:
        raise ProgrammingError("a transaction is open", hint="Await commit() first.")

    @property
    def in_transaction(self) -> bool:
        return self._session.core.is_in_transaction

    @property
    def total_changes(self) -> int:
        """Rows changed through this connection."""
        return self._session.core.state.total_changes

    @property
    def token(self) -> str:
        """Of the newest transaction that this connection wrote or saw. Its own reads wait for it,
        on whichever server they land."""
        return self._session.core.token

    @token.setter
    def token(self, token: str) -> None:
        """Another connection's: reads here wait until they can see what it has seen."""
        self._session.core.see(token)

    @property
    def server(self) -> str:
        """The node that it is connected to. Empty: to none now; the next call finds one."""
        greeting = self._session.core.greeting
        return greeting.node if greeting is not None else ""


class CursorAttributes:
    """The properties of a cursor."""

    connection: ConnectionAttributes

    def __init__(self, session: Session, row_factory: RowFactory | None) -> None:
        self.arraysize = 1
        self.row_factory = row_factory
        self._session = session
        self._results = Results()

    @property
    def description(self) -> Described | None:
        return self._results.description

    @property
    def column_types(self) -> tuple[str | None, ...]:
        """The declared type of each result column, or None for an expression."""
        columns = self._results.columns or ()
        return tuple(self._results.types or [None] * len(columns)) if columns else ()

    @property
    def rowcount(self) -> int:
        return self._results.rowcount

    @property
    def lastrowid(self) -> int | None:
        return self._results.lastrowid

    def _made(self, row: Row) -> Any:  # Any: what the row factory makes.
        values: tuple[Any, ...] = row  # Any: what the text factory makes.
        if (text := self.connection.text_factory) is not str:
            values = tuple(text(each.encode()) if type(each) is str else each for each in row)
        return values if self.row_factory is None else self.row_factory(self, values)
