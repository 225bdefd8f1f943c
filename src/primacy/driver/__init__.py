"""The Python database API (PEP 249) for the SQLite engine. See `docs/topics/driver.md`."""

import datetime
import secrets
import time
from typing import Any
lazy import sqlite3

lazy import apsw  # A server from the same installation uses this version of SQLite.

from primacy.driver.attributes import LEGACY_TRANSACTION_CONTROL as LEGACY_TRANSACTION_CONTROL
from primacy.driver.blob import Blob as Blob
from primacy.driver.connection import Connection as Connection
from primacy.driver.connection import Cursor as Cursor
from primacy.driver.connection import connect as connect
from primacy.driver.conversion import PARSE_COLNAMES as PARSE_COLNAMES
from primacy.driver.conversion import PARSE_DECLTYPES as PARSE_DECLTYPES
from primacy.driver.conversion import adapt as adapt
from primacy.driver.conversion import adapters as adapters
from primacy.driver.conversion import converters as converters
from primacy.driver.conversion import register_adapter as register_adapter
from primacy.driver.conversion import register_converter as register_converter
from primacy.driver.exceptions import Conflict as Conflict
from primacy.driver.exceptions import DatabaseError as DatabaseError
from primacy.driver.exceptions import DataError as DataError
from primacy.driver.exceptions import Error as Error
from primacy.driver.exceptions import IntegrityError as IntegrityError
from primacy.driver.exceptions import InterfaceError as InterfaceError
from primacy.driver.exceptions import InternalError as InternalError
from primacy.driver.exceptions import NotSupportedError as NotSupportedError
from primacy.driver.exceptions import OperationalError as OperationalError
from primacy.driver.exceptions import OutcomeUnknown as OutcomeUnknown
from primacy.driver.exceptions import ProgrammingError as ProgrammingError
from primacy.driver.exceptions import StatementRefused as StatementRefused
from primacy.driver.exceptions import TransactionAborted as TransactionAborted
from primacy.driver.exceptions import Unavailable as Unavailable
from primacy.driver.exceptions import Warning as Warning  # noqa: A004 - PEP 249 names it so.
from primacy.driver.exceptions import misused
from primacy.driver.retry import transactional as transactional
from primacy.driver.rows import Row as Row
from primacy.driver.rows import dict_row as dict_row
from primacy.errors import Rejected
from primacy.sqlwire.tokens import key_at

apilevel = "2.0"
threadsafety = 1
"""Threads may share the module, but not connections."""
paramstyle = "qmark"
"""`:name` with a dict works too, as in sqlite3."""

STRING = str
BINARY = bytes
NUMBER = float
DATETIME = str
ROWID = int
Binary = bytes
Date = datetime.date
Time = datetime.time
Timestamp = datetime.datetime
DateFromTicks = datetime.date.fromtimestamp
TimestampFromTicks = datetime.datetime.fromtimestamp


def TimeFromTicks(ticks: float) -> datetime.time:  # noqa: N802 - PEP 249 names it so.
    """The local time of day at `ticks` seconds since 1970."""
    return TimestampFromTicks(ticks).time()


def idempotency_key(text: str = "", *, created_at_s: float | None = None) -> str:
    """Create a key for `execute(..., idempotency_key=)`.

    Create it before the first attempt and use it for every retry. The same `text` and
    `created_at_s`, such as an order's number and time, give the same key again after a crash.
    """
    at_s = time.time() if created_at_s is None else created_at_s  # noqa: TID251 - never simulated.
    try:
        return key_at(int(at_s * 1000), text or secrets.token_hex(12))
    except Rejected as error:
        raise misused(error) from None


def __getattr__(name: str) -> Any:
    """The names of sqlite3 that need a SQLite library, which is loaded on first use."""
    if name in ("sqlite_version", "sqlite_version_info"):
        version = apsw.sqlite_lib_version()
        return tuple(map(int, version.split("."))) if name.endswith("info") else version
    if name.startswith("SQLITE_") or name in ("PrepareProtocol", "complete_statement"):
        return getattr(sqlite3, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
