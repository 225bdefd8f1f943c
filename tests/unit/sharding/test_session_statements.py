"""What the connection reads from statements that change its session, and how it names built-ins."""

import pytest
from tests.unit.sharding.code_contexts import context_of

from primacy.sharding.client.settings import IDENTITY, Command, command_of
from primacy.sharding.query.analysis.code import scan
from primacy.sharding.query.writes.passwords import new_password
from primacy.sharding.sessions.qualified import qualified


@pytest.mark.parametrize(
    ("sql", "names", "is_local"),
    [
        ("SET ROLE tenant1", ("role",), False),
        ('set local "App" . /* */ Tenant to 1', ("app.tenant",), True),
        ("SET local.session = 1", ("local.session",), False),
        ("SET schema.names = 1", ("schema.names",), False),
        ("SET SESSION SESSION AUTHORIZATION x", IDENTITY, False),
        ("SET session_authorization = x", IDENTITY, False),
        ("SET SESSION TIME ZONE -3", ("timezone",), False),
        ("SET LOCAL SCHEMA 'a'", ("search_path",), True),
        ("SET", ("",), False),
    ],
)
def test_a_set_statement_names_its_settings(sql, names, is_local):
    assert command_of(sql) == Command(names, is_reset=False, is_local=is_local)


@pytest.mark.parametrize(
    ("engine", "sql", "expected"),
    [
        ("postgresql", "ALTER ROLE Clerk WITH ENCRYPTED PASSWORD 'a''b'", ("clerk", "a'b")),
        ("postgresql", "ALTER TABLE t ALTER password SET DEFAULT 'a'", None),
        ("mysql", "ALTER USER USER() IDENTIFIED BY 'a'", ("", "a")),
        ("mariadb", "SET PASSWORD FOR clerk@'%' = PASSWORD('a')", ("clerk", "a")),
    ],
)
def test_a_new_password_is_recognized(engine, sql, expected):
    change = new_password(sql, engine)
    assert (change and (change.user, change.value.literal)) == expected


def test_built_in_names_are_qualified_and_text_is_left_alone():
    assert qualified("SELECT count(*), 'f(a = b)'::text FROM pg_class c WHERE c.oid = %s") == (
        "SELECT pg_catalog.count(*), 'f(a = b)'::pg_catalog.text FROM pg_catalog.pg_class c"
        " WHERE c.oid OPERATOR(pg_catalog.=) %s"
    )
    with pytest.raises(ValueError, match="search path"):
        qualified("SELECT a IN (1, 2)")


@pytest.mark.parametrize(
    ("code", "locked"),
    [
        ("PERFORM 1 FROM a JOIN copied c USING (id) FOR NO KEY UPDATE", "a copied"),
        ("SELECT 1 FROM a, copied AS c FOR UPDATE OF c", "copied"),
        ("SELECT 1 FROM a, copied c FOR UPDATE OF a", "a"),
        ("SELECT (SELECT 1 FROM copied) FROM a FOR UPDATE; SELECT 1 FROM copied FOR SHARE", "a"),
    ],
)
def test_the_locks_of_stored_code_are_found(code, locked):
    assert sorted(scan(context_of().catalog, code).locks) == locked.split()
