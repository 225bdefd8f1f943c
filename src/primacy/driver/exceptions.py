"""The exceptions of PEP 249. Each also derives from the matching class of `primacy.errors`.

Error
+- InterfaceError            the driver was used incorrectly
+- DatabaseError
   +- DataError              a value is too large or cannot be encoded
   +- IntegrityError         a constraint failed
   +- ProgrammingError       the call or its parameters are wrong
   |  +- TransactionAborted  call rollback() and start again
   +- NotSupportedError
   +- InternalError
   +- OperationalError
      +- StatementRefused    retrying cannot help: syntax, no such table, a limit
      +- Unavailable         nothing was applied, and a retry may succeed
      +- OutcomeUnknown      it may have been applied
      +- Conflict            the transaction timed out, or a key or token does not match

The classes also derive from those of sqlite3, so that `except sqlite3.IntegrityError` works.
"""

from primacy import errors
from primacy.driver.stdlib import sqlite3
from primacy.sqlwire.protocol import TEMPORARY_LOST, Branch, Failure, Kind

NOT_APPLIED = "The statement was not applied."
"""The server's hint for SQLite's own errors."""


class Warning(sqlite3.Warning):  # noqa: A001 - PEP 249 names it so.
    """Required by PEP 249, but never raised."""


class Error(errors.PrimacyError, sqlite3.Error):
    """The base class of all driver errors.

    `sqlite_errorcode` and `sqlite_errorname` are as in sqlite3, or 0 and "" if the error did not
    come from SQLite.
    """

    def __init__(self, what: str, *, hint: str, code: int = 0, name: str = "") -> None:
        super().__init__(what, hint=hint)
        self.is_from_sqlite = bool(code) and hint == NOT_APPLIED
        """Whether a SQLite file would have given the same error."""
        if self.is_from_sqlite:  # Programs parse SQLite's messages.
            self.args = (what,)
        self.sqlite_errorcode = code
        self.sqlite_errorname = name


class InterfaceError(Error, errors.Rejected, sqlite3.InterfaceError):
    pass


class DatabaseError(Error, sqlite3.DatabaseError):
    pass


class DataError(DatabaseError, errors.Rejected, sqlite3.DataError):
    pass


class OperationalError(DatabaseError, sqlite3.OperationalError):
    pass


class IntegrityError(DatabaseError, errors.Rejected, sqlite3.IntegrityError):
    pass


class InternalError(DatabaseError, errors.Rejected, sqlite3.InternalError):
    pass


class ProgrammingError(DatabaseError, errors.Rejected, sqlite3.ProgrammingError):
    pass


class NotSupportedError(DatabaseError, errors.Rejected, sqlite3.NotSupportedError):
    pass


class StatementRefused(OperationalError, errors.Rejected):
    pass


class InvalidFunction(StatementRefused, ProgrammingError):
    """A function cannot be registered. The class that sqlite3 raises depends on its version."""


class TemporaryObjectLost(StatementRefused, ProgrammingError):
    """A pool should replace the connection, so that the application sets it up again.

    SQLAlchemy's dialect for sqlite3 does so only for a `ProgrammingError` with the quoted words.
    """

    def __init__(self, what: str, *, hint: str, code: int = 0, name: str = "") -> None:
        hint += ' A pool treats this like "Cannot operate on a closed database."'
        super().__init__(what, hint=hint, code=code, name=name)


class TransactionStateError(ProgrammingError, OperationalError):
    """BEGIN inside a transaction, or COMMIT outside one. sqlite3 raises `OperationalError`."""


class ConnectionClosed(InterfaceError, ProgrammingError):
    """The application has closed the connection. sqlite3 raises `ProgrammingError`."""


class InvalidIsolationLevel(InterfaceError, ValueError):
    """sqlite3 raises `ValueError`."""


class IntegerOverflow(DataError, OverflowError):
    """A parameter has more than 64 bits. sqlite3 raises `OverflowError`."""


class TransactionAborted(ProgrammingError):
    """A statement would continue a transaction that the server has rolled back."""


class Unavailable(OperationalError, errors.Unavailable):
    pass


class OutcomeUnknown(OperationalError, errors.OutcomeUnknown):
    pass


class Conflict(OperationalError, errors.Conflict):
    pass


_BY_KIND: dict[Kind, type[Error]] = {
    Kind.PROGRAMMING: ProgrammingError,
    Kind.DATA: DataError,
    Kind.NOT_SUPPORTED: NotSupportedError,
    Kind.INTERNAL: InternalError,
}

_BY_BRANCH: dict[Branch, type[Error]] = {
    Branch.UNAVAILABLE: Unavailable,
    Branch.NOT_PRIMARY: Unavailable,
    Branch.OUTCOME_UNKNOWN: OutcomeUnknown,
    Branch.CONFLICT: Conflict,
}
"""By the server's word on whether a retry is safe. `_BY_KIND` takes precedence."""

_BY_PRIMARY_CODE: dict[int, type[Error]] = {
    2: InternalError,  # SQLITE_INTERNAL
    11: DatabaseError,  # SQLITE_CORRUPT
    12: InternalError,  # SQLITE_NOTFOUND
    18: DataError,  # SQLITE_TOOBIG
    19: IntegrityError,  # SQLITE_CONSTRAINT
    20: IntegrityError,  # SQLITE_MISMATCH
    21: InterfaceError,  # SQLITE_MISUSE
    25: InterfaceError,  # SQLITE_RANGE
    26: DatabaseError,  # SQLITE_NOTADB
}


def raised_by(failure: Failure) -> Error:
    """Convert a server's `Failure` to the exception that the caller receives."""
    error_class = _BY_KIND.get(failure.kind) or _BY_BRANCH.get(failure.branch)
    if failure.hint == TEMPORARY_LOST:
        error_class = TemporaryObjectLost
    elif error_class is None:
        # The low byte of an extended result code is its primary code.
        error_class = _BY_PRIMARY_CODE.get(failure.code & 0xFF, StatementRefused)
    return error_class(failure.what, hint=failure.hint, code=failure.code, name=failure.name)


def misused(error: errors.Rejected) -> ProgrammingError:
    """Convert the rejection of a token or key into an exception of the database API."""
    return ProgrammingError(error.what, hint=error.hint)


def at_line(error: errors.PrimacyError, line: int) -> None:
    """Add a script's line number to an error, keeping its class and codes."""
    error.what = f"line {line}: {error.what}"
    error.args = (f"{error.what}. {error.hint}",)
