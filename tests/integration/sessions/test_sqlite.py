"""SQLite's driver and an HTTP client see no error during switchovers and a rolling restart."""

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from tests import servers
from tests.integration.sessions.support import Ledger, planned_work, program

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def writing(connect, name, numbers):
    with closing(connect()) as connection:
        for number in numbers:
            connection.execute("BEGIN")
            connection.execute("INSERT INTO ledger VALUES (?, ?)", (name, number))
            connection.commit()
            yield


def reading_first(url, opening, name, numbers):
    """Its transaction has read, and is open, whenever it pauses."""
    with closing(primacy.connect(url, autocommit=False)) as connection:
        for number in numbers:
            connection.execute("INSERT INTO ledger VALUES (?, ?)", (name, number))
            connection.commit()
            connection.execute(opening)
            latest = connection.execute("SELECT max(n) FROM ledger WHERE client = ?", (name,))
            assert latest.fetchall() == [(number,)]
            yield


def test_no_client_sees_an_error_or_loses_a_row():
    settings = {"cluster": {"lease_ttl_s": 20.0}, "router": {"hold_s": 60.0}}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        with closing(primacy.connect(cluster.url)) as connection:
            connection.execute("CREATE TABLE ledger (client text, n int)")
            connection.commit()
        clients = {
            "driver": partial(writing, partial(primacy.connect, cluster.url)),
            "snapshot": partial(reading_first, cluster.url, ""),
            "begin": partial(reading_first, cluster.url, "BEGIN"),
            "http": program(
                servers.program("libsql-python", "python"),
                Path(__file__).with_name("http_writer.py"),
                last=[cluster.http_url],
            ),
        }
        ledger = Ledger()
        with ledger.writing(clients):
            planned_work(cluster, ledger)
        with closing(primacy.connect(cluster.url)) as connection:
            assert set(connection.execute(Ledger.SUMMARY)) == ledger.expected
