"""Scenarios about the state of sessions, transactions and sequences, and about concurrency."""

from tests.integration.sharding.differential.script import CUSTOMERS, Race
from tests.integration.sharding.differential.stored_code import add_trigger

SETTING = "coalesce(nullif(current_setting('app.x', true), ''), '0')::int"
SETTINGS = {
    "postgresql": {
        SETTING: [
            "SET app.x = {n}",
            "SET LOCAL app.x = {n}",
            "SELECT set_config('app.x', '{n}', false)",
            "SELECT set_config('app.x', '{n}', true)",
            "SELECT pg_catalog.set_config('app' || '.x', '{n}', false) AS a, 1 AS b",
            "SELECT set_config('app.x', amount::text, false) FROM ledger WHERE customer = {n}",
            "UPDATE ledger SET n = set_config('app.x', '{n}', false)::int WHERE customer = {n}",
            "DO $f$ BEGIN PERFORM set_config('app.x', '{n}', false); END $f$",
            "DO $f$ BEGIN SET app.x = {n}; END $f$",
            "SELECT {routine}({n})",
            "RESET app.x",
            "RESET ALL",
            "DISCARD ALL",
        ],
        "extract(hour FROM timestamptz '2024-01-01 00:00Z' + amount * interval '1h')::int": [
            "SET TIME ZONE {n}",
            "SET LOCAL timezone = 'Etc/GMT+{n}'",
            "SELECT set_config('TimeZone', 'Etc/GMT-{n}', false)",
            "UPDATE pg_settings SET setting = 'Etc/GMT-{n}' WHERE name = 'TimeZone'",
            "SET TIME ZONE 'UTC'",
        ],
    },
    "mysql": {
        "coalesce(@x, 0)": [
            "SET @x = {n}",
            "SET @x = coalesce(@x, 0) + {n}",
            "SET @x := {n}, @y = 1",
            "SET @x = (SELECT count(*) FROM orders)",
            "SET @x = {routine}({n})",
            "SELECT @x := {n} AS v",
            "SELECT {n} INTO @x",
            "SELECT amount INTO @x FROM ledger WHERE customer = {n}",
            "DO @x := {n}",
            "SELECT {routine}({n}) AS v",
        ],
        "hour(from_unixtime(amount * 3600))": [
            "SET time_zone = '+0{n}:00'",
            "SET @@session.time_zone = '-0{n}:00'",
        ],
    },
    "sqlite": {
        "(SELECT * FROM pragma_foreign_keys) + amount": [
            "PRAGMA foreign_keys = ON",
            "PRAGMA foreign_keys(0)",
            "PRAGMA query_only = ON",
            "PRAGMA query_only = OFF",
        ],
    },
}
READS = [
    "SELECT id, {value} AS v FROM orders",
    "SELECT id, {value} AS v FROM orders WHERE customer = {key}",
    "SELECT sum({value}) AS v FROM orders",
    "SELECT o.id, r.v FROM orders o, (SELECT {value} AS v FROM ledger ORDER BY customer LIMIT 2) r",
    "UPDATE orders SET n = {value}",
    "UPDATE rates SET n = {value}",
]
REFERENCE_WRITES = [
    "UPDATE rates SET n = n + 1 WHERE id IN "
    "(SELECT * FROM (SELECT id FROM rates ORDER BY n, id LIMIT 2) x)",
    "UPDATE rates SET id = id + 10 WHERE id > {key}",
    "UPDATE rates SET n = (SELECT count(*) FROM orders WHERE customer = rates.id)",
    "UPDATE rates SET n = (SELECT max(amount) FROM settings)",
    "UPDATE rates SET id = 1",
    "INSERT INTO rates SELECT id + 100, amount, {key} FROM orders",
    "INSERT INTO rates VALUES (50, 1, 1), ({key}, 1, 1)",
    "sp: INSERT INTO rates VALUES ({key}, 1, 1), (9, 1, 1) ON CONFLICT (id) DO UPDATE SET n = 7",
    "sp: DELETE FROM rates WHERE id = {key} RETURNING *",
    "sm: REPLACE INTO rates VALUES ({key}, 2, 2)",
    "s: INSERT OR FAIL INTO rates VALUES (60, 1, 1), (1, 1, 1)",
    "m: INSERT INTO rates VALUES ({key}, 1, 1), (9, 1, 1) ON DUPLICATE KEY UPDATE n = n + 7",
    "m: UPDATE rates SET n = 3 ORDER BY id DESC LIMIT 2",
    "p: WITH d AS (DELETE FROM rates WHERE id = 2 RETURNING *) SELECT * FROM d",
    "DELETE FROM rates WHERE id IN (SELECT customer FROM orders WHERE amount < 16)",
]
SHARDED_WRITES = [
    "UPDATE orders SET n = n + 1",
    "UPDATE orders SET id = 1",
    "UPDATE orders SET customer = {key} WHERE customer = 2",
    "INSERT INTO ledger VALUES (1, 5, 1, 1), (2, 5, 1, 1), (3, 5, 1, 1), ({key}, 0, 1, 1)",
    "INSERT INTO ledger SELECT * FROM orders",
    "DELETE FROM orders WHERE amount < (SELECT max(amount) FROM rates)",
    "UPDATE settings SET n = (SELECT sum(n) FROM orders)",
    "SELECT o.id, r.n FROM orders o JOIN rates r ON r.id = o.customer",
]


def session_setting(script):
    value, setters = script.pick(*SETTINGS.get(script.engine, SETTINGS["mysql"]).items())
    routine = script.name("f")
    if script.is_postgresql:
        body = "LANGUAGE sql AS $f$ SELECT set_config('app.x', k::text, false)::int $f$"
        script.require("SET TIME ZONE 'UTC'")
    else:
        body = "DETERMINISTIC BEGIN SET @x = k; RETURN k; END"
    if "{routine}" in "".join(setters):
        script.create("FUNCTION", routine, f"(k int) RETURNS int {body}")

    def setter():
        return script.pick(*setters).format(n=script.key(), routine=routine)

    def read():
        return script.pick(*READS).format(value=value, key=script.key())

    for _ in range(4):
        if script.maybe():
            script.transaction(*[read()] * script.maybe(), setter(), read())
        else:
            script.run(setter())
        script.run(READS[0].format(value=value), read())
    script.run(READS[0].format(value=value), client=1)


def temporary_table(script):
    name = script.pick(script.name("t"), "rates")
    script.run(
        f"CREATE TEMPORARY TABLE {name} (id int, amount int, n int)",
        f"INSERT INTO {name} VALUES (7, 1, 1)",
        f"SELECT o.id, t.n FROM orders o, {name} t",
    )


def transactions(script):
    """Statements fail inside a transaction, and another client must not see it meanwhile."""
    for _ in range(3):
        writes = script.some(3, script.only(REFERENCE_WRITES + SHARDED_WRITES))
        script.transaction(*(each.format(key=script.key()) for each in writes))
    script.require("BEGIN", "UPDATE orders SET n = n + 1", "UPDATE rates SET n = n + 1")
    script.require("SELECT sum(n) AS v FROM orders", "SELECT * FROM rates", client=1)
    script.require(script.pick("COMMIT", "ROLLBACK"))


def reference_writes(script):
    writes = script.some(7, script.only(REFERENCE_WRITES))
    script.run(*(each.format(key=script.key()) for each in writes))


def arbitrary_reference_writes(script):
    """One database may choose any rows or values here, but all copies must choose the same."""
    table = script.table("--reference", "id int PRIMARY KEY, amount int, at_changed varchar(60)")
    random = {"sqlite": "random()", "postgresql": "random()"}.get(script.engine, "rand()")
    writes = [
        f"INSERT INTO {table} SELECT id, amount, {random} FROM orders",
        f"UPDATE {table} SET amount = 0 WHERE id IN "
        f"(SELECT * FROM (SELECT id FROM {table} LIMIT 3) x)",
        f"UPDATE {table} SET at_changed = {random} WHERE id > 30",
        f"UPDATE {table} SET amount = amount + 1 WHERE {random} < 0.5",
        f"DELETE FROM {table} WHERE {random} < 0.2",
    ]
    script.steps.append(Race([[[each] for each in writes]], unordered_table=table))


def cascade(script):
    parent = script.table("--reference", "id int PRIMARY KEY")
    action = script.pick("CASCADE", "SET NULL", "RESTRICT")
    child = script.table(
        script.pick("--key customer --by hash", "--reference", ""),
        f"customer int PRIMARY KEY, p int, FOREIGN KEY (p) REFERENCES {parent} (id) "
        f"ON DELETE {action} ON UPDATE {action}",
    )
    script.require(
        f"INSERT INTO {parent} VALUES (0), (1), (2), (3), (4)",
        f"INSERT INTO {child} SELECT customer, customer % 4 FROM ledger",
    )
    script.run(
        f"UPDATE {parent} SET id = 10 WHERE id = 1",
        f"DELETE FROM {parent} WHERE id = 2",
        f"INSERT INTO {child} VALUES (20, 99)",
        # SQLite refuses the cascade of a REPLACE unless the client has asked for foreign keys.
        *script.only(["s: PRAGMA foreign_keys = ON", f"sm: REPLACE INTO {parent} VALUES (3)"]),
    )


def sequence(script):
    name = script.create("SEQUENCE", script.name("q"), "")
    value = f"nextval('{name}')" if script.is_postgresql else f"nextval({name})"
    if script.is_postgresql and script.maybe(0.3):
        body = f"() RETURNS bigint LANGUAGE sql AS $f$ SELECT {value} $f$"
        value = f"{script.create('FUNCTION', script.name('f'), body)}()"
    columns = f"customer int, auto_id bigint DEFAULT {value}, n int, PRIMARY KEY (customer, n)"
    one = script.table("--key customer --by hash", columns)
    other = script.table(script.pick("--key customer --by hash", "--reference", ""), columns)
    uses = [
        "INSERT INTO {table} (customer, n) VALUES ({key}, {n})",
        "INSERT INTO {table} (customer, n) SELECT customer, {n} FROM ledger",
        "INSERT INTO {table} VALUES ({key}, {value}, {n})",
        "INSERT INTO {table} VALUES (1, {value}, {n}), (2, DEFAULT, {n}), (3, {value}, {n})",
        "INSERT INTO {table} SELECT customer, {value}, {n} FROM ledger",
        "UPDATE {table} SET auto_id = {value}",
        "UPDATE {table} SET auto_id = DEFAULT WHERE customer = {key}",
        "SELECT {value} AS auto_id FROM orders",
    ]
    for n in range(8):
        table = script.pick(one, other)
        sql = script.pick(*uses).format(table=table, key=script.key(), value=value, n=n)
        script.run(sql, client=script.pick(0, 1))
    script.require(f"SELECT auto_id FROM {one} UNION ALL SELECT auto_id FROM {other}")
    script.run(f"ALTER SEQUENCE {name} RESTART WITH 900000", f"DELETE FROM {one}")
    script.run(f"INSERT INTO {one} (customer, n) VALUES ({script.key()}, 0)")
    script.run(f"SELECT auto_id >= 900000 AS v FROM {one}", client=1)


def restarted_ids(script):
    kind = "serial" if script.is_postgresql else "int AUTO_INCREMENT"
    table = script.table(
        script.pick("--key id --by hash", "--reference"), f"id {kind} PRIMARY KEY, n int"
    )
    insert = f"INSERT INTO {table} (n) VALUES (1)"
    changes = [
        f"p: TRUNCATE {table} RESTART IDENTITY",
        f"p: SELECT setval('{table}_id_seq', 500)",
        f"m: TRUNCATE {table}",
        f"m: ALTER TABLE {table} AUTO_INCREMENT = 500",
    ]
    script.require(insert)
    script.run(script.pick(*script.only(changes)))
    script.require(insert, client=script.pick(0, 1))


def _repeated(script, make, clients=3, times=8):
    return [[make(script, times * client + n) for n in range(times)] for client in range(clients)]


def _transfer(script, _number):
    one, other = script.some(2, CUSTOMERS)
    return [
        "BEGIN",
        f"UPDATE ledger SET n = n - 3 WHERE customer = {min(one, other)}",
        f"UPDATE ledger SET n = n + 3 WHERE customer = {max(one, other)}",
        *["UPDATE rates SET n = n + 1 WHERE id = 1"] * script.maybe(0.3),
        "COMMIT",
    ]


def concurrent_transfers(script):
    """A schema change runs among the writers."""
    index = script.name("i")
    change = [[f"CREATE INDEX {index} ON ledger (amount)"]]
    script.steps.append(Race([*_repeated(script, _transfer), change]))
    script.run(f"DROP INDEX {index}{' ON ledger' * script.is_mysql}")


def concurrent_reference_writes(script):
    table = script.table("--reference", "id int PRIMARY KEY, amount int, n int")
    if not script.is_sqlite and script.maybe():
        body = f"{'SET ' * script.is_mysql}NEW.amount = NEW.amount + 1"
        add_trigger(script, table, "UPDATE", body, timing="BEFORE")
    inserts = _repeated(script, lambda _, n: [f"INSERT INTO {table} VALUES ({n}, 0, 0)"], 2, 12)
    updates = [[f"UPDATE {table} SET n = n + 1"]] * 12
    deletes = [[f"DELETE FROM {table} WHERE n % 5 = 4"]] * 6
    script.steps.append(Race([*inserts, updates, deletes], unordered_table=table))


def concurrent_ids(script):
    kind = {"sqlite": "integer", "postgresql": "serial"}.get(script.engine, "int AUTO_INCREMENT")
    declaration = script.pick("--key auto_id --by hash", "--reference")
    table = script.table(declaration, f"auto_id {kind} PRIMARY KEY, n int")
    inserts = _repeated(script, lambda _, n: [f"INSERT INTO {table} (n) VALUES ({n}), ({n})"])
    script.steps.append(Race(inserts))


def concurrent_job_queue(script):
    key = script.key()
    jobs = ", ".join(f"({key}, {n}, 1, 0)" for n in range(1, 25))
    script.require("DELETE FROM ledger", f"INSERT INTO ledger VALUES {jobs}")
    job = f"SELECT id FROM ledger WHERE customer = {key} AND n = 0 ORDER BY id LIMIT 1"
    job += " FOR UPDATE SKIP LOCKED"
    take = f"UPDATE ledger SET n = n + 1 WHERE customer = {key} AND id = ({job})"
    script.require(take)
    script.steps.append(Race([[[take]] * 6] * 3))


def concurrent_advisory_locks(script):
    """Without mutual exclusion, two clients would compute the same number."""

    def count(script, _number):
        lock = "SELECT pg_advisory_xact_lock(7)"
        lock = script.pick(lock, lock, f"{lock} FROM ledger WHERE customer = {script.key()}")
        return ["BEGIN", lock, "UPDATE ledger SET n = (SELECT max(n) + 1 FROM ledger)", "COMMIT"]

    script.steps.append(Race(_repeated(script, count)))
