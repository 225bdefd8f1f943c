"""Prints the first column of each row inserted into `feed`, and resumes by GTID after an error.

It runs with the Python of the server `mysql-tools`. Its arguments are the engine, a URL and the
GTID position from which it reads.
"""

# ruff: noqa: T201 - the rows are this program's output.

import sys
import time
from contextlib import closing, suppress
from urllib.parse import urlsplit

import pymysql
from pymysqlreplication import BinLogStreamReader
from pymysqlreplication.event import GtidEvent, MariadbGtidEvent, XidEvent
from pymysqlreplication.gtid import Gtid, GtidSet
from pymysqlreplication.row_event import WriteRowsEvent


def transactions(url, position, *, is_mariadb):
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    reader = BinLogStreamReader(
        connection_settings=login,
        server_id=4_000_000_000,
        is_mariadb=is_mariadb,
        auto_position=position,
        blocking=False,
        only_tables=["feed"],
    )
    with closing(reader):
        gtid, inserted = "", []
        for event in reader:
            if isinstance(event, GtidEvent | MariadbGtidEvent):
                gtid, inserted = event.gtid, []
            elif isinstance(event, WriteRowsEvent):
                inserted += [next(iter(row["values"].values())) for row in event.rows]
            elif isinstance(event, XidEvent):
                yield gtid, inserted


def main():
    engine, url, position = sys.argv[1:]
    is_mariadb = engine == "mariadb"
    while True:
        with suppress(pymysql.OperationalError):
            for gtid, inserted in transactions(urlsplit(url), position, is_mariadb=is_mariadb):
                for number in inserted:
                    print(number, flush=True)
                position = gtid if is_mariadb else str(GtidSet(position) + Gtid(gtid))
        time.sleep(0.3)


if __name__ == "__main__":
    main()
