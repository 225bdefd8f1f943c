"""Suspends triggers and constraints for rows that have already passed them elsewhere."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager

import apsw

from primacy.engines.sqlite.storage.connection import check_constraints

_OPTIONS = {
    "trigger": apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER,
    "references": apsw.SQLITE_DBCONFIG_ENABLE_FKEY,
}


@contextmanager
def suspended(connection: apsw.Connection, keywords: Collection[str]) -> Iterator[None]:
    """Turn off the features that `keywords` names, which is usually `Schema.enforced`.

    Each switch makes SQLite prepare all statements again, so unnecessary ones are left alone.
    """
    with ExitStack() as restore:
        for keyword, option in _OPTIONS.items():
            if keyword in keywords:
                # With -1, `config` only returns the present value.
                restore.callback(connection.config, option, connection.config(option, -1))
                connection.config(option, 0)
        if "check" in keywords:
            restore.callback(check_constraints, connection, are_checked=True)
            check_constraints(connection, are_checked=False)
        yield
