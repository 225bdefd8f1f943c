"""Writes one ledger row for each number on standard input, with libSQL's HTTP client.

It runs in the Python of scripts/servers/libsql-python.toml.
"""

import sys

import libsql

if __name__ == "__main__":
    name, url = sys.argv[1:]
    connection = libsql.connect(url)
    for line in sys.stdin:
        connection.execute("INSERT INTO ledger VALUES (?, ?)", (name, int(line)))
        connection.commit()
        print(line, end="", flush=True)  # noqa: T201 - the test reads it.
