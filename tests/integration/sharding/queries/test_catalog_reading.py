"""A catalog that is read after a change equals one that is read from scratch."""

from dataclasses import astuple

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
p: ALTER TABLE whole RENAME TO entire;
p: CREATE TABLE outer_whole (id int) PARTITION BY RANGE (id);
p: ALTER TABLE outer_whole ATTACH PARTITION entire DEFAULT;
p: ALTER TABLE outer_whole RENAME TO root;
p: DROP TABLE root;
p: CREATE TYPE box2 AS (e extent, n int);
p: CREATE TABLE packed (b box2 DEFAULT '(small,1)' CHECK ((b).n > 0), l extent[] DEFAULT '{m}');
p: ALTER TYPE extent RENAME VALUE 'small' TO 'tiny';
p: ALTER TYPE box2 RENAME ATTRIBUTE n TO amount;
p: ALTER TYPE extent RENAME VALUE 'm' TO 'medium';
p: CREATE SCHEMA annex;
p: ALTER TYPE box2 SET SCHEMA annex;
p: CREATE TABLE annex.owners (id serial PRIMARY KEY);
p: ALTER TABLE packed ADD owner int REFERENCES annex.owners;
p: ALTER SCHEMA annex RENAME TO wing;
p: CREATE FUNCTION twice(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 2 * $1';
p: CREATE INDEX doubled ON packed (twice(owner));
p: ALTER FUNCTION twice RENAME TO double_of;
p: CREATE MATERIALIZED VIEW stored AS SELECT owner FROM packed;
p: CREATE VIEW shown AS SELECT owner FROM stored;
p: ALTER MATERIALIZED VIEW stored RENAME COLUMN owner TO holder;
p: DROP TABLE packed CASCADE;
p: DROP SCHEMA wing CASCADE;
p: DROP FUNCTION double_of;
p: DROP TYPE extent CASCADE;
p: DROP FUNCTION skip CASCADE;
DROP VIEW joined;
DROP TABLE two;
DROP TABLE first;
"""


def contents(catalog):
    """Relations leave some of their fields out of comparisons."""
    return catalog, [astuple(each) for each in catalog.relations.values()]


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
        assert after.relations["orders"] is before.relations["orders"], sql
        before = after
