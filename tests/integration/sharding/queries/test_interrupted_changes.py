"""A schema change whose client dies takes effect once on each shard, and destroys no later row."""

import threading
from contextlib import contextmanager, suppress
from itertools import count

import pytest
from msgspec.structs import replace
from tests.integration.sessions.mysql_support import as_root
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.queries.connecting import command, connect
from tests.polling import until

from primacy.driver.exceptions import Conflict, Error, OutcomeUnknown, Unavailable
from primacy.local.shards import local_shards
from primacy.sharding.query.ddl.change import SchemaChanger
from primacy.sharding.query.ddl.journal import Journal
from primacy.sharding.query.drift import fingerprint
from primacy.sharding.sessions import open_session
from primacy.sharding.transactions.commit import Committer

pytestmark = pytest.mark.integration
CLEAN = {"pending": None, "drift": []}
ALL = engines("sqlite")
POSTGRESQL = pytest.mark.parametrize("group", ALL[1:2], indirect=True)
JOURNALLED = pytest.mark.parametrize("group", ALL[2:], indirect=True)
NUMBERS = count()


class Died(BaseException):
    pass


@pytest.fixture(scope="module", params=ALL)
def group(request):
    engine, settings = request.param, patient_settings(request.param)
    with local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False) as made:
        yield made


@pytest.fixture
def db(group):
    with connect(group) as connection:
        yield connection


def new_table(group, db, value=1):
    name = f"t{next(NUMBERS)}"
    command(group, "table", name, "--key", "id", "--by", "hash")
    db.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, n int)")
    fill(db, name, 0, value)
    return name


def fill(db, table, first, value=1):
    rows = [(key, value) for key in range(first, first + 20)]
    db.executemany(f"INSERT INTO {table} (id, n) VALUES (?, ?)", rows)


def values(db, table):
    return dict(db.execute(f"SELECT n, count(*) FROM {table} GROUP BY n").fetchall())


def run_on(group, shard, sql):
    with open_session(group.members[shard].url) as session:
        return list(session.execute(sql).rows)


def interrupt(group, sql, owner, method, replacement):
    with pytest.MonkeyPatch.context() as patch, connect(group) as dying:
        patch.setattr(owner, method, replacement)
        with pytest.raises(Died):
            dying.execute(sql)


def die_on_second_shard(group, sql, *, has_run):
    execute = SchemaChanger._execute  # noqa: SLF001 - to inject the fault.

    def dying(changer, text, shard):
        if shard == "s1" or has_run:
            execute(changer, text, shard)
        if shard == "s2":
            raise Died

    interrupt(group, sql, SchemaChanger, "_execute", dying)


def leave_old_journal(group, sql, shard):
    """Release 0.6.0 recorded only the fingerprints, and committed on one shard after another."""

    def dying(changer, pending, catalogs):
        before = {name: fingerprint(each) for name, each in catalogs.items()}
        changer._record(replace(pending, before=before))  # noqa: SLF001 - as that release did.
        run_on(group, shard, sql)
        raise Died

    interrupt(group, sql, SchemaChanger, "_finish", dying)


def is_blocked(db, table):
    try:
        values(db, table)
    except Error as error:
        return "is blocked" in str(error)
    return False


@POSTGRESQL
@pytest.mark.parametrize(("step", "is_committed"), [("_decide", False), ("_finish", True)])
def test_transactional_change_reaches_all_shards_or_none(group, db, step, is_committed):
    table = new_table(group, db)
    sql = f"ALTER TABLE {table} ALTER n TYPE int USING n * 100"

    def die(*_, **__):
        raise Died

    interrupt(group, sql, Committer, step, die)
    until(lambda: command(group, "schema") == CLEAN, "an agent publishes the outcome")
    command(group, "schema", "--resume")
    assert values(db, table) == {100 if is_committed else 1: 20}


def test_lost_store_after_the_commit_is_not_reported_as_a_refusal(group, db, monkeypatch):
    def fail(*_, **__):
        raise Unavailable("the store did not answer", hint="")

    table, release = new_table(group, db), Journal.release

    async def release_and_fail(*arguments):
        fail(await release(*arguments))

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "release", release_and_fail)
        db.execute(f"ALTER TABLE {table} ADD COLUMN m int")
        patch.setattr(SchemaChanger, "publish", fail)
        with pytest.raises(OutcomeUnknown, match="is on every shard"):
            db.execute(f"ALTER TABLE {table} ADD COLUMN k int")
    assert command(group, "schema", "--resume") == CLEAN
    assert db.execute(f"SELECT count(m), count(k) FROM {table}").fetchall() == [(0, 0)]


@pytest.mark.parametrize("how", ["repeat", "resume"])
def test_visible_change_of_an_earlier_release_is_finished(group, db, how):
    table = new_table(group, db)
    leave_old_journal(group, sql := f"ALTER TABLE {table} ADD COLUMN m int", "s2")
    report = command(group, "schema")
    assert (report["pending"], report["shards"]) == (sql, {"s1": "lacking", "s2": "applied"})
    assert report["drift"] == [f"table {table} differs between s1 and s2"]
    with pytest.raises(Error, match="has reached only some shards"):
        db.execute(f"CREATE INDEX by_n ON {table} (n)")
    if how == "resume":
        command(group, "schema", "--resume")
    else:
        db.execute(sql)
    assert command(group, "schema") == CLEAN
    assert db.execute(f"SELECT count(m) FROM {table}").fetchall() == [(0,)]


@POSTGRESQL
def test_conversion_of_an_earlier_release_is_left_to_the_operator(group, db):
    table = new_table(group, db)
    leave_old_journal(group, sql := f"ALTER TABLE {table} ALTER n TYPE int USING n * 100", "s1")
    assert command(group, "schema")["shards"] == {"s1": "unknown", "s2": "unknown"}
    for attempt in (lambda: db.execute(sql), lambda: command(group, "schema", "--resume")):
        with pytest.raises(Error, match="does not show whether it has run on s1, s2"):
            attempt()
    until(lambda: is_blocked(db, table))
    run_on(group, "s2", sql)
    assert command(group, "schema", "--abandon") == CLEAN
    assert values(db, table) == {100: 20}


@JOURNALLED
@pytest.mark.parametrize("has_run", [False, True])
def test_late_resume_of_a_truncate_destroys_nothing(group, db, has_run):
    table, other = new_table(group, db), new_table(group, db)
    die_on_second_shard(group, sql := f"TRUNCATE TABLE {table}", has_run=has_run)
    with suppress(Error):  # An agent may have blocked it already.
        fill(db, table, 100, 2)
    before = run_on(group, "s2", f"SELECT * FROM {table}")
    assert command(group, "schema")["shards"] == {"s1": "applied", "s2": "unknown"}
    with pytest.raises(Error, match="send the statement again"):
        command(group, "schema", "--resume")
    with pytest.raises(Error, match="has reached only some shards"):
        db.execute("CREATE TABLE unrelated (id int PRIMARY KEY)")
    assert run_on(group, "s2", f"SELECT * FROM {table}") == before
    until(lambda: is_blocked(db, table))
    assert any(table in each for each in command(group, "status")["problems"])
    assert values(db, other) == {1: 20}
    db.execute(sql)
    assert (values(db, table), command(group, "schema")) == ({}, CLEAN)


@POSTGRESQL
@pytest.mark.parametrize(("step", "is_committed"), [("_decide", False), ("_finish", True)])
def test_grant_reaches_all_shards_or_none(group, db, step, is_committed):
    table = new_table(group, db)

    def die(*_, **__):
        raise Died

    interrupt(group, f"GRANT SELECT ON {table} TO PUBLIC", Committer, step, die)
    until(lambda: command(group, "schema") == CLEAN, "an agent publishes the outcome")
    question = f"SELECT has_table_privilege('public', '{table}', 'SELECT')"
    for shard in group.members:
        until(lambda at=shard: run_on(group, at, question) == [(is_committed,)], "it has ended")


@JOURNALLED
@pytest.mark.parametrize("has_run", [False, True])
def test_interrupted_grant_is_finished_and_revocation_is_reported(group, db, has_run):
    table = new_table(group, db)
    for member in group.members.values():
        account = "'app'@'127.%' WITH GRANT OPTION"
        as_root(member, "CREATE USER IF NOT EXISTS clerk", f"GRANT ALL ON app.* TO {account}")

    def holders():
        grants = {n: as_root(each, "SHOW GRANTS FOR clerk") for n, each in group.members.items()}
        return [name for name in grants if f"`{table}`" in str(grants[name])]

    die_on_second_shard(group, sql := f"GRANT SELECT ON {table} TO clerk", has_run=has_run)
    assert command(group, "schema")["pending"] == sql
    assert command(group, "schema", "--resume") == CLEAN
    assert holders() == ["s1", "s2"]
    die_on_second_shard(group, sql := f"REVOKE SELECT ON {table} FROM clerk", has_run=False)
    with pytest.raises(Error, match="does not show whether it has run on s2"):
        command(group, "schema", "--resume")
    run_on(group, "s2", sql)
    assert (command(group, "schema", "--abandon"), holders()) == (CLEAN, [])


@JOURNALLED
def test_swap_of_equal_tables_is_not_repeated(group, db):
    one, two = new_table(group, db, 1), new_table(group, db, 2)
    sql = f"RENAME TABLE {one} TO spare, {two} TO {one}, spare TO {two}"
    die_on_second_shard(group, sql, has_run=True)
    with pytest.raises(Error, match="does not show whether it has run on s2"):
        db.execute(sql)
    assert command(group, "schema", "--abandon") == CLEAN
    assert (values(db, one), values(db, two)) == ({2: 20}, {1: 20})


@JOURNALLED
def test_late_resume_does_not_empty_a_column_that_is_added_again(group, db):
    table = new_table(group, db)
    sql = f"ALTER TABLE {table} DROP n, ADD n bigint"
    die_on_second_shard(group, sql, has_run=False)
    with pytest.raises(Error, match="written since"):
        command(group, "schema", "--resume")
    assert run_on(group, "s2", f"SELECT DISTINCT n FROM {table}") == [(1,)]
    db.execute(sql)
    assert (values(db, table), command(group, "schema")) == ({None: 20}, CLEAN)


def test_drop_is_finished_only_by_sending_it_again(group, db):
    table = new_table(group, db)
    leave_old_journal(group, sql := f"DROP TABLE {table}", "s2")
    with pytest.raises(Error, match="written since"):
        command(group, "schema", "--resume")
    assert run_on(group, "s1", f"SELECT 1 FROM {table}")
    db.execute(sql)
    assert command(group, "schema") == CLEAN


@contextmanager
def still_running(group, shard):
    """The connection of a dead client keeps its lock while its statement runs."""
    with open_session(group.members[shard].url) as session, session.changing_schema():
        yield


@JOURNALLED
def test_statement_that_outlives_its_client_is_awaited(group, db, monkeypatch):
    table = new_table(group, db)
    die_on_second_shard(group, sql := f"ALTER TABLE {table} ADD INDEX (n)", has_run=False)
    resuming = threading.Thread(target=command, args=(group, "schema", "--resume"))
    with still_running(group, "s2"):
        monkeypatch.setattr("primacy.sharding.sessions.mysql.SCHEMA_LOCK_WAIT_S", 0)
        with pytest.raises(Conflict, match="earlier schema change"):
            command(group, "schema", "--abandon")
        monkeypatch.undo()
        resuming.start()
        waiting = "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock'"
        until(lambda: run_on(group, "s2", waiting))
        run_on(group, "s2", sql)
    resuming.join()
    assert command(group, "schema") == CLEAN
