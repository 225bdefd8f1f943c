"""Reading statements from scripts and logs, and removing their values."""

import csv
import io
import json
from contextlib import suppress
from random import Random

import pytest

from primacy.errors import Rejected
from primacy.sharding.check.shapes import shape_of, shortened, without_values
from primacy.sharding.check.sources import read_statements
from primacy.sharding.sessions.postgresql_fence import Fences, with_fence

FENCES = Fences(1, 1, has_gate_entry=True)
RECORDS = [
    ("LOG", "checkpoint starting: time", ""),
    ("LOG", "statement: BEGIN; SELECT 'a;\nLOG:  statement: b'", ""),
    ("LOG", "execute <unnamed>: SELECT $1, '$1', $2", "parameters: $1 = 'it''s $2', $2 = NULL"),
    ("LOG", "duration: 0.1 ms  bind S_1: SELECT $1", "parameters: $1 = '1'"),
    ("LOG", "duration: 0.1 ms  execute S_1/C_2: SELECT $1", "Parameters: $1 = '1'"),
    ("LOG", "execute fetch from S_1/C_2: SELECT $1", ""),
    ("ERROR", "division by zero", ""),
    ("LOG", "statement: SELECT version FROM primacy_shard.fence", ""),
    ("LOG", "statement: WITH _primacy_map_9 AS (SELECT FROM primacy_shard.fence_9) TABLE t", ""),
    (
        "LOG",
        "statement: WITH _primacy_map_9 AS (SELECT primacy_shard.schema_8() FROM"
        " primacy_shard.fence_7), q AS (TABLE t) TABLE q",
        "",
    ),
    ("LOG", f"statement: {with_fence('DELETE FROM t', FENCES, 1, write=True)}", ""),
]
EXPECTED = [
    "BEGIN",
    "SELECT 'a;\nLOG:  statement: b'",
    "SELECT 'it''s $2', '$1', NULL",
    "SELECT '1'",
    "TABLE t",
    "WITH q AS (TABLE t) TABLE q",
    "DELETE FROM t",
]
TIME = "2026-01-02 03:04:05.678 UTC"


def as_text(level, message, detail):
    fields = [(level, message)] + [("DETAIL", detail)] * bool(detail)
    return "".join(f"{TIME} [77] {n}:  " + text.replace("\n", "\n\t") + "\n" for n, text in fields)


def as_csv(level, message, detail):
    out = io.StringIO()
    csv.writer(out).writerow([TIME, "app", "app", 77, *[""] * 7, level, "00000", message, detail])
    return out.getvalue()


def as_json(level, message, detail):
    fields = {"timestamp": TIME, "pid": 77, "error_severity": level, "message": message}
    return json.dumps(fields | {"detail": detail}) + "\n"


@pytest.mark.parametrize("written", [as_text, as_csv, as_json])
def test_each_log_format_gives_the_application_s_statements(tmp_path, written):
    log, text = tmp_path / "log", "".join(written(*each) for each in RECORDS)
    log.write_text(text)
    found = list(read_statements(log, "postgresql"))
    assert [each.sql for each in found] == EXPECTED
    assert {each.session for each in found} == {"77"}
    assert found[0].line == 2
    random = Random(0)
    for _ in range(100):
        start = random.randrange(len(text))
        log.write_text(
            text[:start] + random.choice("'\"\n\t$,") + text[start + random.randrange(99) :]
        )
        with suppress(Rejected):  # Damaged CSV may be refused.
            assert len(list(read_statements(log, "postgresql"))) < 40


def test_script_and_missing_file(tmp_path):
    (script := tmp_path / "a.sql").write_text("-- 1\nSELECT ';';\n\nSELECT 2")
    assert [each[:2] for each in read_statements(script, "mysql")] == [
        (2, "SELECT ';'"),
        (4, "SELECT 2"),
    ]
    with pytest.raises(Rejected, match="cannot read"):
        list(read_statements(tmp_path / "missing", "sqlite"))


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mysql"])
def test_script_with_an_unclosed_quote_is_refused(tmp_path, engine):
    (script := tmp_path / "a.sql").write_text("SELECT 1;\nSELECT 'oops;\nSELECT 2;\n")
    with pytest.raises(Rejected, match="line 2 opens a quote"):
        list(read_statements(script, engine))


def test_commands_of_psql_are_left_out(tmp_path):
    (script := tmp_path / "a.sql").write_text("\\echo don't\nSELECT '\\x' \\gset\nSELECT 2;")
    statements = [(each.line, each.sql.strip()) for each in read_statements(script, "postgresql")]
    assert statements == [(2, "SELECT '\\x'"), (3, "SELECT 2")]


@pytest.mark.parametrize(
    ("engine", "sql", "shape"),
    [
        ("postgresql", "SELECT t1.\"a 2\", E'x\\'y', $q$z$q$, 1.5e-3, .5, 0xFF /* c */",
         'SELECT t1."a 2", ?, ...'),
        ("postgresql", "VALUES (1, 'a'::text), (2, 'b'::text), ($1, $2::text)",
         "VALUES (?, ?::text), ..."),
        ("mysql", "SELECT `a 2` FROM t WHERE b = \"x\" # y", "SELECT `a 2` FROM t WHERE b = ?"),
        ("sqlite", "SELECT 'unclosed", "SELECT ?"),
    ],
)  # fmt: skip
def test_shape_has_no_values(engine, sql, shape):
    assert shortened(shape_of(sql, engine)[0]) == shape


def test_message_keeps_only_the_quotations_that_are_names():
    shape = "SELECT o.n FROM orders o WHERE n = ?"
    assert without_values('column "o.n" of one shard\'s table', shape).endswith("table")
    assert without_values('type "n": "se"cret"', shape) == 'type "n": ...'
