"""Classifying a statement by its first keyword."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from primacy.errors import Rejected
from primacy.sqlwire.commands import Control, control_of
from primacy.sqlwire.keywords import first_word, is_blank, is_query

WORDS = {
    "select 1": "SELECT",
    "  \n\tInsert into t": "INSERT",
    "-- a comment\nUPDATE t": "UPDATE",
    "/* one */ /* two */delete from t": "DELETE",
    ";;VALUES(1)": "VALUES",
    "\ufeffSELECT": "SELECT",
    "-- nothing": "",
    "/* not closed": "",
    "": "",
    "(SELECT 1)": "",
}

CONTROLS = {
    "BEGIN": (Control.BEGIN, ""),
    "begin immediate transaction;": (Control.BEGIN, ""),
    "COMMIT": (Control.COMMIT, ""),
    "END TRANSACTION": (Control.COMMIT, ""),
    "ROLLBACK": (Control.ROLLBACK, ""),
    "ROLLBACK TRANSACTION;": (Control.ROLLBACK, ""),
    "rollback to x": (Control.ROLLBACK_TO, "x"),
    "ROLLBACK TRANSACTION TO SAVEPOINT x;": (Control.ROLLBACK_TO, "x"),
    "SAVEPOINT x": (Control.SAVEPOINT, "x"),
    'SAVEPOINT "a b"': (Control.SAVEPOINT, "a b"),
    "SAVEPOINT/**/x--y": (Control.SAVEPOINT, "x"),
    "RELEASE SAVEPOINT [a b];": (Control.RELEASE, "a b"),
    "RELEASE x": (Control.RELEASE, "x"),
    "ROLLBACK TRANSACTION t TO 'a''b'": (Control.ROLLBACK_TO, "a'b"),
    '; BEGIN TRANSACTION "t"; -- x': (Control.BEGIN, ""),
    "SELECT 'BEGIN'": None,
    "REINDEX": None,
}


QUERIES = {
    "SELECT 1": True,
    "UPDATE t SET a = 1": False,
    "PRAGMA user_version": False,
    "WITH x AS (SELECT 1) SELECT * FROM x": True,
    "with recursive x(a) as (values(1) union all select a+1 from x) select a from x": True,
    "WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x": False,
    "WITH x AS (SELECT 1) SELECT replace(a, 'x', 'y') FROM x": True,
    "WITH x AS (SELECT 1) REPLACE /* */ INTO t SELECT * FROM x": False,
    "WITH x AS (SELECT ')'), \"(select\" AS (SELECT 1) -- select\n DELETE FROM t": False,
    "WITH x AS (SELECT 1) UPDATE t SET a = (SELECT 1)": False,
    "WITH": False,
}


@pytest.mark.parametrize(("sql", "expected"), QUERIES.items())
def test_a_query_is_known_by_its_verb(sql: str, *, expected: bool) -> None:
    assert is_query(sql) is expected


@pytest.mark.parametrize(("sql", "word"), WORDS.items())
def test_the_first_word_is_found_behind_spaces_and_comments(sql: str, word: str) -> None:
    assert first_word(sql) == word


@pytest.mark.parametrize("sql", ["", " ;; -- nothing\n;", "/* not closed", "\ufeff"])
def test_spaces_comments_and_empty_statements_are_blank(sql: str) -> None:
    assert is_blank(sql)


@pytest.mark.parametrize("sql", ["(SELECT 1)", "123", "-- a duck\n🦆", "/* one */ 'x'", "SELECT 1"])
def test_text_without_leading_keyword_is_not_blank(sql: str) -> None:
    assert not is_blank(sql)


@pytest.mark.parametrize(("sql", "control"), CONTROLS.items())
def test_statements_about_transactions_are_recognised(
    sql: str, control: tuple[Control, str] | None
) -> None:
    assert control_of(sql) == control


@given(st.text(alphabet="SAVEPOINTROLBCK-/*;\"'[]` \nx"))
def test_arbitrary_text_is_classified_without_error(sql: str) -> None:
    with suppress(Rejected):
        control_of(sql)
    assert first_word(sql) == first_word(sql).upper()
