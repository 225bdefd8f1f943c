"""A catalog that is read after a change equals one that is read from scratch."""

import pytest
from tests.integration.sharding.queries.statements import for_engine

from primacy.sharding.query.catalog import load_catalog, postgresql_relations, sqlite

pytestmark = [pytest.mark.integration, pytest.mark.only_on("sqlite", "postgresql")]

CHANGES = """
CREATE TABLE one (id int PRIMARY KEY, a text);
CREATE TABLE two (id int REFERENCES one (id), b int DEFAULT 1);
CREATE VIEW joined AS SELECT one.a, b FROM one JOIN two ON one.id = two.id;
CREATE UNIQUE INDEX by_a ON one (a);
ALTER TABLE two ADD c int;
ALTER TABLE one RENAME COLUMN id TO k;
ALTER TABLE one RENAME TO first;
DROP INDEX by_a;
s: CREATE TRIGGER noting AFTER INSERT ON two BEGIN DELETE FROM first; END;
s: DROP TRIGGER noting;
s: CREATE VIRTUAL TABLE texts USING fts5(a, content=first);
s: DROP TABLE texts;
p: ALTER TABLE two ALTER b SET DEFAULT 2, ALTER c SET NOT NULL;
p: ALTER TABLE two ADD CONSTRAINT positive CHECK (b > 0);
p: ALTER TABLE two RENAME CONSTRAINT positive TO above_zero;
p: ALTER INDEX one_pkey RENAME TO first_key;
p: CREATE TYPE size AS ENUM ('s', 'm');
p: ALTER TABLE two ADD d size DEFAULT 's', ADD e serial;
p: ALTER TYPE size RENAME VALUE 's' TO 'small';
p: ALTER TYPE size RENAME TO extent;
p: ALTER SEQUENCE two_e_seq RENAME TO numbers;
p: CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
p: CREATE TRIGGER noting BEFORE INSERT ON two FOR EACH ROW EXECUTE FUNCTION note();
p: CREATE OR REPLACE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
p: ALTER FUNCTION note RENAME TO skip;
p: CREATE POLICY own ON two USING (b IN (SELECT k FROM first));
p: ALTER TABLE two ENABLE ROW LEVEL SECURITY;
p: ALTER POLICY own ON two USING (b = 1) WITH CHECK (b = 2);
p: CREATE RULE ignoring AS ON DELETE TO first DO INSTEAD NOTHING;
p: CREATE OR REPLACE VIEW joined AS SELECT a, b FROM first, two;
p: ALTER VIEW joined SET (security_invoker);
p: CREATE TABLE whole (id int) PARTITION BY RANGE (id);
p: CREATE TABLE part (id int);
p: ALTER TABLE whole ATTACH PARTITION part DEFAULT;
p: DROP TABLE whole;
p: DROP TYPE extent CASCADE;
p: DROP FUNCTION skip CASCADE;
DROP VIEW joined;
DROP TABLE two;
DROP TABLE first;
"""


def contents(catalog):
    """Relations leave some of their fields out of comparisons."""
    return catalog, [vars(each) for each in catalog.relations.values()]


def test_remembered_relations_follow_every_change(pair, monkeypatch):
    module = sqlite if pair.engine == "sqlite" else postgresql_relations
    before = load_catalog(pair.engine, pair.whole.query)
    for sql in for_engine(CHANGES, pair.engine):
        pair.whole.execute(sql)
        after = load_catalog(pair.engine, pair.whole.query)
        with monkeypatch.context() as patch:
            patch.setattr(module, "_remembered", {})
            assert contents(after) == contents(load_catalog(pair.engine, pair.whole.query)), sql
        assert contents(after) != contents(before), sql
        if "RENAME" not in sql:
            assert after.relations["orders"] is before.relations["orders"], sql
        before = after
