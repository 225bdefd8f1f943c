"""Checks with libSQL's Python client, which runs in a Python of its own.

Usage: libsql_client.py FUNCTION URL [VALUE]
"""

import sys
import unittest

import libsql

raises = unittest.TestCase().assertRaisesRegex


def transactions(url):
    client = libsql.connect(url)
    rows = [(1,), (1.5,), ("é'",), (b"\x00\xff",), (None,)]
    client.executemany("INSERT INTO t VALUES (?)", rows)
    assert libsql.connect(url).execute("SELECT v FROM t").fetchall() == []
    client.commit()
    assert client.execute("INSERT INTO t VALUES (6) RETURNING rowid").fetchall() == [(6,)]
    client.rollback()
    assert client.execute("SELECT v FROM t").fetchall() == rows
    with raises(ValueError, "no such table"):
        client.execute("SELECT * FROM missing")
    client.close()


def failed_commit(url):
    client = libsql.connect(url)
    client.execute(
        "CREATE TABLE late (a PRIMARY KEY, b REFERENCES late DEFERRABLE INITIALLY DEFERRED)"
    )
    client.execute("INSERT INTO late VALUES (1, 2)")
    with raises(ValueError, "FOREIGN KEY"):
        client.commit()
    assert not client.in_transaction
    client.rollback()
    client.execute("INSERT INTO t VALUES (1)")
    client.rollback()
    client.execute("INSERT INTO t VALUES (2)")
    client.commit()
    client.execute("DROP TABLE late")
    client.close()


def write(url, value):
    """Print the number of rows after the write, or 0 if the client reports an error."""
    try:
        client = libsql.connect(url)
        client.execute("CREATE TABLE IF NOT EXISTS t (v PRIMARY KEY)")
        client.execute("INSERT OR IGNORE INTO t VALUES (?)", (value,))
        client.commit()
        count = client.execute("SELECT count(*) FROM t").fetchone()[0]
    except ValueError:
        count = 0
    sys.stdout.write(str(count))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
