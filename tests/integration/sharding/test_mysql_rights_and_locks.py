"""Rights, locks and settings on MariaDB and MySQL. The gateway's tests cover PostgreSQL's."""

from contextlib import closing

import pytest
from tests.integration.sharding.administering import administrator
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.moving import Database

import primacy
from primacy.local.shards import local_shards

pytestmark = pytest.mark.integration

CLERK = "clerk@'%'"


@pytest.fixture(scope="module", params=engines()[2:])
def db(request):
    settings = patient_settings(request.param)
    with (
        local_shards(2, engine=request.param, nodes=1, settings=settings) as group,
        closing(Database(group, request.param)) as database,
    ):
        database.run("shard table docs --key tenant --by range --bounds 100")
        database.run("shard table coupons --reference")
        database.connection.executescript("""
            CREATE TABLE coupons (id int PRIMARY KEY, n int);
            CREATE TABLE docs (tenant int PRIMARY KEY, coupon int);
            CREATE VIEW brief AS SELECT tenant FROM docs;
            INSERT INTO coupons VALUES (1, 0); INSERT INTO docs VALUES (1, 1), (200, 1)""")
        everywhere(
            database,
            f"CREATE USER {CLERK} IDENTIFIED BY 'clerk'",
            f"GRANT SELECT ON app._primacy_shard_fence TO {CLERK}",
            f"GRANT SELECT, INSERT, UPDATE ON app._primacy_shard_decisions TO {CLERK}",
            f"GRANT SELECT, INSERT, DELETE, UPDATE (coupon) ON app.docs TO {CLERK}",
        )
        yield database


def everywhere(db, *statements):
    for member in db.group.members.values():
        with administrator(member) as run:
            for sql in statements:
                run(sql)


def clerk(db, password="clerk"):
    login = {"user": "clerk", "password": password, "reads": "per_shard"}
    return closing(primacy.connect(db.group.url, autocommit=True, **login))


def test_a_row_of_a_reference_table_has_one_lock(db):
    sql = "SELECT c.* FROM docs JOIN coupons c ON c.id = coupon WHERE tenant = %s FOR UPDATE NOWAIT"
    with closing(db.connect()) as first, closing(db.connect()) as second:
        first.begin()
        assert first.execute(sql, [200]).fetchall() == [(1, 0)]
        with pytest.raises(primacy.Error, match=r"(?i)lock"):
            second.execute(sql, [1])


def test_the_applications_timeout_does_not_prolong_a_wait_that_could_be_a_deadlock(db):
    update = "UPDATE docs SET coupon = 1 WHERE tenant = %s"
    with closing(db.connect()) as first, closing(db.connect()) as second:
        first.begin()
        first.execute(update, [1])
        second.begin()
        second.execute("SELECT 1 FROM docs WHERE tenant = 2")
        second.execute(update, [200])
        second.execute("SELECT 1 FROM docs WHERE tenant = 2")
        second.execute("SET innodb_lock_wait_timeout = 1000")
        with pytest.raises(primacy.Error, match="possible deadlock"):
            second.execute(update, [1])


def test_a_new_column_of_a_reference_table_has_one_default(db):
    db.sql("ALTER TABLE coupons ADD at datetime(6) DEFAULT now(6)")
    db.sql("INSERT INTO coupons (id) VALUES (2)")
    assert db.on("s1", "SELECT * FROM coupons") == db.on("s2", "SELECT * FROM coupons")
    assert db.sql("SELECT count(DISTINCT at) FROM coupons") == [(2,)]
    db.sql("ALTER TABLE coupons DROP at")


def test_a_view_and_a_key_change_need_their_own_privileges(db):
    everywhere(db, f"GRANT SELECT, SHOW VIEW ON app.brief TO {CLERK}")
    with clerk(db) as connection:
        assert len(connection.execute("SELECT * FROM brief").fetchall()) == 2
        everywhere(db, f"REVOKE SELECT ON app.brief FROM {CLERK}")
        for sql in ("SELECT * FROM brief", "UPDATE docs SET tenant = 300 WHERE tenant = 1"):
            with pytest.raises(primacy.Error, match="denied"):
                connection.execute(sql)


def test_a_connection_keeps_only_its_last_role(db):
    everywhere(db, "CREATE ROLE gone", f"GRANT gone TO {CLERK}")
    with clerk(db) as connection:
        connection.execute("SET ROLE gone")
        connection.execute("SET ROLE NONE")
        everywhere(db, "DROP ROLE gone")
        connection.execute("SET sql_safe_updates = 0, div_precision_increment = 4")
        assert connection.execute("SELECT count(*) FROM docs").fetchall() == [(2,)]


def test_a_user_changes_its_own_password(db):
    change = "SET PASSWORD = " + ("PASSWORD(%s)" if db.engine == "mariadb" else "%s")
    with clerk(db) as connection:
        connection.execute(change, ["new"])
    with clerk(db, "new") as connection:
        assert connection.execute("SELECT count(*) FROM docs").fetchall() == [(2,)]
        connection.execute(change, ["clerk"])
