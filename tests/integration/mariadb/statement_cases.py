"""Every kind of statement that a primary logs, as a case for MariaDB and for MySQL."""

from tests.integration.mariadb.comparing import in_one_session
from tests.integration.mariadb.conftest import A, B

COMMON = """
CREATE DATABASE d; ALTER DATABASE d COLLATE utf8mb4_bin; DROP DATABASE d;
CREATE TABLE u LIKE t; CREATE INDEX i ON u (v); DROP INDEX i ON u; ALTER TABLE u COMMENT 'c';
CREATE TABLE p LIKE t; ALTER TABLE p PARTITION BY HASH (id) PARTITIONS 2;
ALTER TABLE p EXCHANGE PARTITION p0 WITH TABLE u; ALTER TABLE p TRUNCATE PARTITION p1;
TRUNCATE u; ANALYZE TABLE u; OPTIMIZE TABLE u; RENAME TABLE u TO w; DROP TABLE w, p;
CREATE VIEW v AS SELECT id FROM t; ALTER VIEW v AS SELECT v FROM t; DROP VIEW v;
CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.v = (SELECT MAX(v) FROM t); DROP TRIGGER g;
CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO SELECT * FROM t; ALTER EVENT e DO SELECT v FROM t;
DROP EVENT e;
CREATE FUNCTION f() RETURNS INT READS SQL DATA RETURN (SELECT MAX(v) FROM t);
CREATE PROCEDURE p() SELECT * FROM t; ALTER PROCEDURE p COMMENT 'c'; ALTER FUNCTION f COMMENT 'c';
CREATE USER n; CREATE ROLE r; GRANT r TO n; ALTER USER n ACCOUNT LOCK;
GRANT SELECT (v), INSERT ON t TO n; REVOKE INSERT ON t FROM n;
GRANT EXECUTE ON PROCEDURE p TO n; REVOKE EXECUTE ON PROCEDURE p FROM n;
RENAME USER n TO o; DROP USER o; DROP ROLE r; DROP PROCEDURE p; DROP FUNCTION f
"""
OWN = {
    "mariadb": """
CREATE SEQUENCE s; ALTER SEQUENCE s RESTART 300; DROP SEQUENCE s; ANALYZE TABLE t PERSISTENT FOR ALL
""",
    "mysql": """
ANALYZE TABLE t UPDATE HISTOGRAM ON v; ANALYZE TABLE t DROP HISTOGRAM ON v;
CREATE TABLESPACE s; ALTER TABLESPACE s RENAME TO z; DROP TABLESPACE z
""",
}


async def logged_statements(node):
    found = []
    for file in await node.sql("SHOW BINARY LOGS"):
        events = await node.sql(f"SHOW BINLOG EVENTS IN '{file['Log_name']}'")
        found += [each["Info"].partition(" /* xid")[0] for each in events]
    # MariaDB's applier adds IF EXISTS to a DROP.
    return [each.replace(" IF EXISTS", "") for each in found if each.startswith("use `shop`; ")]


async def test_replica_runs_every_statement(trio):
    a, b = trio[A], trio[B]
    statements = f"{COMMON};{OWN[a.settings.dialect.engine]}".split(";")
    async with trio:
        await trio.up()
        await in_one_session(a, *statements)
        await trio.caught_up(A, B)
        expected = await logged_statements(a)
        assert len(expected) >= len(statements) - 3  # Those on the database `d` do not use `shop`.
        assert await logged_statements(b) == expected
