"""Key folding agrees with the weights by which MariaDB and MySQL compare text."""

from urllib.parse import urlsplit

import pymysql
import pytest
from tests.servers import program

import primacy
from primacy.errors import Rejected
from primacy.sharding.map.collations import FOLDABLE, fold, folding_of

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def disagreements(weights, folding):
    """Characters that fold differently from other text of the same weight."""
    by_weight = {weight: fold(f"{text}.", folding)[:-1] for text, weight in weights}
    for text, weight in weights:
        parts = [by_weight.get(weight[n : n + 2]) for n in range(0, len(weight), 2)]
        expected = by_weight[weight] if None in parts else "".join(parts)
        if fold(f"{text}.", folding)[:-1] != expected:
            yield text, expected


@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_equal_characters_fold_alike(engine):
    settings = {"mysql": {"server": program("mysql", "mysqld")}} if engine == "mysql" else {}
    with primacy.local_cluster(engine=engine, nodes=1, settings=settings) as cluster:
        url = urlsplit(cluster.url)
        login = {"user": url.username, "password": url.password, "database": "app"}
        with pymysql.connect(host=url.hostname, port=url.port, **login) as db, db.cursor() as sql:
            sql.execute("CREATE TABLE t (c VARCHAR(1))")
            characters = list(filter(FOLDABLE.match, map(chr, range(0x10000))))
            sql.executemany("INSERT INTO t VALUES (%s)", list(zip(characters)))
            sql.execute("SHOW COLLATION WHERE Collation REGEXP '^(utf8mb4|uca1400).*_ci$'")
            found = {}
            for name in [f"utf8mb4_{row[0].removeprefix('utf8mb4_')}" for row in sql.fetchall()]:
                try:
                    folding = folding_of(engine, "varchar", name)
                except Rejected:
                    continue
                sql.execute(f"SELECT c, WEIGHT_STRING(c COLLATE {name}) FROM t")
                found[name] = list(disagreements(sql.fetchall(), folding))[:20]
    assert len(found) >= 4
    assert not any(found.values()), str(found)
