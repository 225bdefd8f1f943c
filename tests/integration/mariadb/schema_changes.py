"""A schema, the changes that tests make to it, and what a node has logged."""

import re

SCHEMA = (
    "CREATE TABLE u (id INT PRIMARY KEY, x INT, y INT) SELECT 1 AS id, 2 AS x, 3 AS y",
    "CREATE TABLE w (id INT)",
    "CREATE TABLE p (id INT) PARTITION BY RANGE (id)"
    " (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN (20))",
    "INSERT INTO p VALUES (1), (11)",
    "CREATE VIEW v1 AS SELECT 1",
    "CREATE VIEW v2 AS SELECT 2",
    "CREATE TRIGGER g BEFORE INSERT ON w FOR EACH ROW SET NEW.id = 1",
    "CREATE DATABASE other",
    "CREATE TABLE other.t (id INT)",
    "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO SELECT 1",
    "CREATE SEQUENCE s",
    "CREATE USER o",
    "GRANT SELECT ON shop.* TO o",
)
CHANGES = {
    "drop_tables": "DROP TABLE u, w",
    "swap_columns": "ALTER TABLE u CHANGE x y INT, CHANGE y x INT",
    "copy_table": "ALTER TABLE u ADD z INT DEFAULT 4, ALGORITHM = COPY",
    "create_index": "CREATE INDEX i ON u (x)",
    "create_table": "CREATE TABLE n (id INT)",
    "create_select": "CREATE TABLE n SELECT * FROM u",
    "replace_select": "CREATE OR REPLACE TABLE w SELECT * FROM u",
    "swap_tables": "RENAME TABLE u TO n, w TO u, n TO w",
    "truncate": "TRUNCATE u",
    "drop_views": "DROP VIEW v1, v2",
    "create_view": "CREATE VIEW n AS SELECT 3",
    "drop_trigger": "DROP TRIGGER g",
    "create_database": "CREATE DATABASE n COLLATE utf8mb4_bin",
    "drop_database": "DROP DATABASE other",
    "add_partition": "ALTER TABLE p ADD PARTITION (PARTITION p2 VALUES LESS THAN (30))",
    "drop_partition": "ALTER TABLE p DROP PARTITION p0",
    "exchange_partition": "ALTER TABLE p EXCHANGE PARTITION p0 WITH TABLE w",
    "create_procedure": "CREATE PROCEDURE n() SELECT 1",
    "create_user": "CREATE USER n",
    "revoke": "REVOKE SELECT ON shop.* FROM o",
    "create_event": "CREATE EVENT n ON SCHEDULE EVERY 1 DAY DO SELECT 2",
    "rename_event": "ALTER EVENT e RENAME TO n",
    "drop_event": "DROP EVENT e",
    "alter_sequence": "ALTER SEQUENCE s RESTART 5000",
    "xa_prepare": "XA START 'x'; UPDATE u SET x = 7; XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'",
}


async def logged(node):
    """Return the GTIDs in the node's binary log, as the server reads them."""
    gtids = []
    for file in await node.sql("SHOW BINARY LOGS"):
        events = await node.sql(f"SHOW BINLOG EVENTS IN '{file['Log_name']}'")
        gtids += [
            re.search(r"GTID (\S+)", it["Info"])[1] for it in events if it["Event_type"] == "Gtid"
        ]
    return gtids
