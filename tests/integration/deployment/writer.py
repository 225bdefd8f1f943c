"""Inserts 1, 2, 3 and so on until the file `stop` exists, and records those that are acknowledged.

Usage: writer.py URL
"""

import importlib
import itertools
import sys
import time
from contextlib import closing
from pathlib import Path

import psycopg

import primacy
from primacy.health.drill.connections import open_connection

BINLOG_SCHEMES = ("mariadb:", "mysql:")


def connect(url):
    if url.startswith("postgresql:"):
        return psycopg.connect(url, connect_timeout=2, tcp_user_timeout=5000)
    if url.startswith(BINLOG_SCHEMES):
        return open_connection(url)
    return primacy.connect(url)


def write(connection, numbers):
    with Path("ledger").open("a", buffering=1) as ledger:
        while not Path("stop").exists():
            number = next(numbers)
            connection.cursor().execute(f"INSERT INTO ledger VALUES ({number})")
            connection.commit()
            print(number, file=ledger)
            time.sleep(0.05)


def main(url):
    with closing(connect(url)) as connection:
        connection.cursor().execute("CREATE TABLE ledger (n INTEGER PRIMARY KEY)")
        connection.commit()
    numbers = itertools.count(1)
    driver = importlib.import_module("pymysql") if url.startswith(BINLOG_SCHEMES) else psycopg
    while not Path("stop").exists():
        try:
            with closing(connect(url)) as connection:
                write(connection, numbers)
        except (driver.OperationalError, primacy.OperationalError) as error:
            print(error, file=sys.stderr)  # noqa: T201 - the test shows it.
            time.sleep(0.2)
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT n FROM ledger")
        rows = cursor.fetchall()
    Path("stored").write_text("\n".join(str(number) for (number,) in rows))


if __name__ == "__main__":
    main(sys.argv[1])
