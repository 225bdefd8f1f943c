"""Statements for servers that are driven through their control sockets."""

from tests.integration.sqlite.controls import WAIT_S, Controlled

import primacy.driver as db

CREATE = "CREATE TABLE t (n INTEGER PRIMARY KEY)"
INSERT = "INSERT INTO t VALUES (?)"


def insert(node: Controlled, number: int, *, within_s: float = WAIT_S) -> Exception | None:
    """Insert a row and return the error, if any. Pass a short `within_s` to expect a timeout."""
    try:
        connection = node.connect(timeout_s=within_s, connect_timeout_s=within_s)
    except db.Error as error:
        return error
    try:
        connection.execute(INSERT, (number,))
    except db.Error as error:
        return error
    finally:
        connection.close()
    return None
