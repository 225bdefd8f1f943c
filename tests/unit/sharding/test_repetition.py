"""Which schema changes can be repeated or finished late."""

import random

import pytest

from primacy.errors import Rejected
from primacy.sharding.query.ddl.repetition import empties, moves_rows, shows_in_schema

CASES = {
    "CREATE TABLE t (id int)": "shows",
    "CREATE OR REPLACE VIEW v AS SELECT 1": "shows",
    "CREATE OR REPLACE TABLE t (id int)": "moves empties",
    "CREATE OR REPLACE SEQUENCE s": "",
    "ALTER SEQUENCE s RESTART": "",
    "DROP INDEX i ON t": "shows",
    "DROP TABLE IF EXISTS t, u": "shows moves",
    "/*!40000 DROP TABLE t */": "shows moves",
    "TRUNCATE t": "moves empties",
    "RENAME TABLE t TO u": "shows",
    "RENAME TABLE t TO x, u TO t, x TO u": "moves",
    "ALTER TABLE t ADD c int, MODIFY d bigint, ALGORITHM = COPY": "shows",
    "ALTER TABLE t ADD INDEX i (c) USING BTREE": "shows",
    "ALTER TABLE t ADD c int REFERENCES u (id) ON DELETE CASCADE": "shows",
    "ALTER TABLE t DROP c, ADD c int": "moves",
    "ALTER TABLE t DROP COLUMN IF EXISTS `C`, ADD COLUMN (d int, c bigint)": "moves",
    "ALTER TABLE t CHANGE a b int, CHANGE b a int": "moves",
    "ALTER TABLE t RENAME COLUMN a TO old, ADD COLUMN IF NOT EXISTS a int": "moves",
    "ALTER TABLE t DROP a, RENAME COLUMN b TO a": "moves",
    "ALTER TABLE t CHANGE a a bigint, ADD c int AFTER a": "shows",
    "ALTER TABLE t DROP INDEX i, ADD INDEX i (c)": "",
    "ALTER TABLE t DROP c, ADD d int": "",
    "ALTER TABLE t ENGINE = InnoDB": "",
    "ALTER TABLE t ADD PARTITION PARTITIONS 2": "",
    "ALTER TABLE t TRUNCATE PARTITION p, q": "moves empties",
    "ALTER TABLE t DROP PARTITION p": "moves",
    "ALTER TABLE d.t EXCHANGE PARTITION p WITH TABLE u": "moves",
}
POSTGRESQL = {
    "ALTER TABLE ONLY t ALTER COLUMN n TYPE integer USING n * 100": "moves",
    "ALTER TABLE t ALTER n SET NOT NULL": "shows",
    "CREATE INDEX CONCURRENTLY ON t USING btree (n)": "shows",
    "DROP INDEX CONCURRENTLY i": "shows",
    "DROP SCHEMA s CASCADE": "shows moves",
    "DO $$ BEGIN DROP TABLE t; END $$": "moves",
}
JUDGES = {"shows": shows_in_schema, "moves": moves_rows, "empties": empties}


@pytest.mark.parametrize(("engine", "cases"), [("mariadb", CASES), ("postgresql", POSTGRESQL)])
def test_statements_are_classified(engine, cases):
    found = {
        sql: " ".join(name for name, judge in JUDGES.items() if judge(sql, engine)) for sql in cases
    }
    assert found == cases


def test_any_recorded_text_is_judged_or_refused():
    """Anyone with a grant on `sharding/` can write the journal that the agents read."""
    rng, known = random.Random(1), " ".join(CASES).split()
    for _ in range(2000):
        words = rng.choice(list(CASES)).split()
        sql = " ".join(words[: rng.randrange(5)] + rng.choices(known, k=rng.randrange(4)))
        try:
            assert moves_rows(sql, "mariadb") or not empties(sql, "mariadb")
            assert not (shows_in_schema(sql, "mariadb") and empties(sql, "mariadb"))
        except Rejected:
            continue
