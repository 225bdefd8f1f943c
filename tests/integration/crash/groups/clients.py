"""Clients of a sharded database in processes of their own, so that they can be killed.

A file named `trap-MOMENT` stops the next client that reaches the moment. It renames the file to
`reached`, and goes on when that is removed.
"""

import multiprocessing
import time
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Self

import psycopg

import primacy
from primacy.driver import exceptions
from primacy.sharding.query.ddl.change import SchemaChanger
from primacy.sharding.transactions.commit import Committer

MOMENTS = {
    "prepared": (Committer, "_decide"),
    "decided": (Committer, "_finish"),
    "half-changed": (SchemaChanger, "_check_new_tables"),
    "unpublished": (SchemaChanger, "publish"),
}
"""Only MariaDB and MySQL have a moment at which the first shard alone has a schema change."""
TIMEOUT_S = 20
_DURING_A_MOVE = "TRUNCATE cannot run while rows are being moved"
_ERRORS = (primacy.Error, primacy.errors.PrimacyError, psycopg.Error)

_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload([__name__, "primacy.sharding.client.connection"])


class Client:
    """It serves as a connection and as its cursor."""

    def __init__(self, url: str, traps: Path) -> None:
        self._pipe, theirs = _processes.Pipe()
        self._process = _processes.Process(target=_serve, args=(url, traps, theirs), daemon=True)
        self._process.start()
        theirs.close()
        self.description, self._rows = None, []

    def cursor(self) -> Self:
        return self

    def execute(self, sql: str, copied: bytes | None = None) -> None:
        try:
            self._pipe.send((sql, copied))
            kind, *answer = self._pipe.recv()
        except EOFError, OSError:
            raise exceptions.OutcomeUnknown("the client was killed", hint="") from None
        if kind is not None:
            raise getattr(exceptions, kind)(answer[0], hint="")
        self.description, self._rows = answer

    def fetchall(self) -> list[tuple]:
        return self._rows

    def kill(self) -> None:
        self._process.kill()

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(url: str, traps: Path, pipe) -> None:
    for moment, (owner, name) in MOMENTS.items():
        setattr(owner, name, _trapped(getattr(owner, name), traps / f"trap-{moment}"))
    connection = None
    with suppress(EOFError):
        while True:
            sql, copied = pipe.recv()
            try:
                connection = connection or _connect(url)
                pipe.send((None, *_run(connection, sql, copied)))
            except _ERRORS as error:
                pipe.send((_driver_class(error), repr(error)))


def _connect(url: str):
    if url.startswith("postgres"):
        return psycopg.connect(url, autocommit=True, connect_timeout=TIMEOUT_S)
    return primacy.connect(url, autocommit=True, timeout_s=TIMEOUT_S)


def _run(connection, sql: str, copied: bytes | None) -> tuple[list | None, list]:
    cursor = connection.cursor()
    if copied is None:
        cursor.execute(sql)
    elif isinstance(connection, psycopg.Connection):
        with cursor.copy(sql) as copy:
            copy.write(copied)
    else:
        connection.copy_from(sql, [copied])
    if copied is None and cursor.description:
        return [(each[0],) for each in cursor.description], list(map(tuple, cursor.fetchall()))
    return None, []


def _driver_class(error: Exception) -> str:
    """`Unavailable` promises that nothing was done, and the ledger holds it to that."""
    if isinstance(error, primacy.errors.Unavailable) or _DURING_A_MOVE in str(error):
        return "Unavailable"
    names = (each.__name__ for each in type(error).__mro__)
    return next((each for each in names if hasattr(exceptions, each)), "OperationalError")


def _trapped(method, trap: Path):
    @wraps(method)
    def waiting(*arguments, **options):
        with suppress(FileNotFoundError):
            reached = trap.rename(trap.with_name("reached"))
            while reached.exists():
                time.sleep(0.02)
        return method(*arguments, **options)

    return waiting
