"""`.import`, `.once` and `.read` of the SQL shell."""

import csv
import io
import os
import random
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress

import pytest
from tests.integration.sqlite.serving import Served, drop_everything

from primacy.cli.commands import csv_import
from primacy.cli.commands.csv_reader import CsvReader
from primacy.cli.commands.sql_script import ScriptRunner
from primacy.cli.commands.sql_shell import Shell
from primacy.cli.main import exit_code_of

pytestmark = pytest.mark.integration

SAMPLE = 'name,note\nJosé,"a, b"\nZoë,"say ""hi"""\n'
ROWS = [("José", "a, b"), ("Zoë", 'say "hi"')]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("served")) as served:
        yield served


@pytest.fixture
def db(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(server.connect(isolation_level=None)) as connection:
        drop_everything(connection)
        yield connection


def shell(server, *commands):
    return exit_code_of(["sql", server.url, *(word for each in commands for word in ("-c", each))])


@pytest.mark.parametrize(
    ("content", "options"),
    [
        (SAMPLE.replace("\n", "\r\n").encode("utf-8-sig"), ""),
        (SAMPLE.replace("\n", "\r").encode("utf-16"), ""),
        (SAMPLE.encode("cp1252"), "--encoding windows-1252"),
        ('name;note\nJosé;a, b\nZoë;"say ""hi"""'.encode(), "--csv"),
        ('sep=\t\nname\tnote\nJosé\ta, b\nZoë\tsay "hi"\n'.encode(), ""),
        (SAMPLE.replace("\n", ",,\n\n,,,\n").encode(), ""),
        (SAMPLE.replace("\n", "\r\n,\r\n").encode(), ""),
        (SAMPLE.replace("\n", "\n,\n").encode(), "--empty-rows skip"),
        ('name, note\nJosé , "a, b"\nZoë,   "say ""hi"""\n'.encode(), ""),
        (f"Report,\n\n{SAMPLE}".encode(), "--skip 1"),
    ],
)
@pytest.mark.parametrize("exists", [False, True])
def test_files_as_spreadsheets_save_them_are_loaded(server, db, tmp_path, content, options, exists):
    (tmp_path / "in.csv").write_bytes(content)
    if exists:
        db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, Note, Name)")
    assert shell(server, f".import {options} in.csv t") == 0
    assert db.execute("SELECT name, note FROM t").fetchall() == ROWS


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("1,a\n2,é\n".encode("cp1252"), "line 2 is not valid UTF-8"),
        ("1,a\n".encode("utf-16-le"), "UTF-16 with no byte order mark"),
        (b"PK\x03\x04", "workbook"),
        (b'1,a\n2,"b\n3,c\n', "line 2: a value in quotation marks is not closed"),
        (b"1,a\n2,b\n3,c\n4\n", "line 4 has 1 value(s) for 2 column(s)"),
        (b'1,a\n2,"b\nb"\n3,c\n1,d\n', "line 5: UNIQUE constraint failed"),
        (b"1;a\n2,5;b\n", "line 2: the column n would store '2,5' as text"),
        ("\uff11\uff0e\uff15,a\n".encode(), "line 1: the column n would store"),
        (b"1;a\n2.500;b\n", "line 2: the column n gets '2.500', whose point may separate"),
        (b"1;a,b\n2;c,d\n", "may be separated by ',' or by ';'"),
        (b"Report,\n\nn,name\n1,a\n", "lines before it with --skip 2"),
        (b"Report\nn;name\n1;a\n", "lines before it with --skip 1"),
        (b"n,nmae\n1,a\n", "'nmae' is repeated or is no column"),
        (b"\n\n", "has no rows"),
        (b"1,a\n,\n2,b\n", "line 2 is empty, which may be a gap or a row of NULLs"),
        (b"1,a\n2,\\N\n", "line 2: the column name gets \\N, which may mean NULL"),
        (b"1,a\nNULL,b\n", "line 2: the column n gets NULL, which may mean NULL"),
    ],
)
def test_bad_file_names_its_cause_and_loads_nothing(
    server, db, tmp_path, content, message, capsys, monkeypatch
):
    monkeypatch.setattr(csv_import, "BATCH_ROWS", 2)
    (tmp_path / "in.csv").write_bytes(content)
    db.execute("CREATE TABLE t (n REAL UNIQUE, name)")
    assert shell(server, ".import in.csv t") == 2
    assert message in capsys.readouterr().err
    assert db.execute("SELECT count(*) FROM t").fetchall() == [(0,)]


def test_numeric_columns_get_null_for_an_empty_value(server, db, tmp_path, capsys):
    (tmp_path / "in.csv").write_text(f";a, b;\n;;\n;c, d;1.234\n7;;n/a\n8;e;-\n9;f;{'1' * 20}\n")
    db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, n NUMERIC)")
    assert shell(server, ".import --decimal-point in.csv t") == 0
    rows = [(1, "a, b", None), (2, "c, d", 1.234), (7, None, "n/a"), (8, "e", "-")]
    assert db.execute("SELECT * FROM t WHERE id < 9").fetchall() == rows
    notes = capsys.readouterr().err
    assert "line 4: the column n stores 'n/a' as text" in notes
    assert "line 5" not in notes
    assert "rounded to about 15 digits" in notes
    assert "1 empty row(s)" in notes


def test_output_of_once_is_imported_again_by_a_script(server, db, tmp_path, capsys):
    db.execute('CREATE TABLE t ("a"",b", c)')
    db.executemany("INSERT INTO t VALUES (?, ?)", [*ROWS, ("x\r\ny", " ")])
    script = ".mode csv\n.headers on\n.once out.csv\nSELECT * FROM t;\n.import out.csv 'the copy'\n"
    (tmp_path / "copy.sql").write_text(script)
    assert shell(server, ".read copy.sql") == 0
    assert capsys.readouterr().out == "3 rows imported\n"
    copied = db.execute('SELECT * FROM "the copy"')
    assert copied.fetchall() == db.execute("SELECT * FROM t").fetchall()
    assert copied.description[0][0] == 'a",b'

    written = (tmp_path / "out.csv").read_bytes()
    assert shell(server, ".once out.csv", "SELECT * FROM missing") == 2
    assert (tmp_path / "out.csv").read_bytes() == written
    (tmp_path / "loop.sql").write_text(".read loop.sql\n")
    assert shell(server, ".read loop.sql") == 2
    assert "nested more than" in capsys.readouterr().err


TYPES = [
    "",
    "TEXT",
    "VARCHAR(9)",
    "INTEGER",
    "REAL",
    "NUMERIC",
    "BLOB",
    "DATETIME",
    "BOOLEAN",
    "ANY",
]
NUMBERS = [0, 5, -(1 << 63), 0.1 + 0.2, 1.234, 5.0, 1e-300, 1e22, float("inf")]
OTHER_VALUES = [
    *(None, None, "", "", b"", b"\0\xff", "x''", "x'00ff'", "X'00'", "x'0'", "\\N", "NULL", "-"),
    *(" ", " a", "a ", "a, b", "a;b", "a:b", "a|b", "\t", '"', '""', "a\r\nb", "\n", "\ufeffé"),
    *("5", "007", "1.50", "inf", "word"),
]


def typed(rows):
    return [[(type(value), value) for value in row] for row in rows]


@pytest.mark.parametrize("seed", range(4))
def test_exported_values_come_back_unchanged(db, seed):
    generator = random.Random(seed)
    for number in range(15):
        is_strict, is_created = number % 5 == 3, number % 5 == 4
        choices = ["ANY", "TEXT", "BLOB", "INT", "REAL"] if is_strict else TYPES
        types = generator.choices(
            ["TEXT"] if is_created else choices, k=generator.choice([1, 2, 6])
        )
        types = [each + generator.choice(["", "", " NOT NULL"]) for each in types]
        shape = f"({', '.join(f'c{n} {each}' for n, each in enumerate(types))})"
        drop_everything(db)
        for table in ["source"] if is_created else ["source", "copy"]:
            db.execute(f"CREATE TABLE {table} {shape} {'STRICT' if is_strict else ''}")
        with closing(sqlite3.connect(":memory:")) as plain:  # It knows what each type accepts.
            plain.execute(f"CREATE TABLE source {shape} {'STRICT' if is_strict else ''}")
            insert = f"INSERT INTO source VALUES ({', '.join('?' * len(types))})"
            while plain.total_changes < 30:
                with suppress(sqlite3.IntegrityError):
                    plain.execute(insert, generator.choices(NUMBERS + OTHER_VALUES, k=len(types)))
            db.executemany(insert, plain.execute("SELECT * FROM source").fetchall())
        settings = [
            ".mode csv",
            f".headers {'on' if is_created else generator.choice(['on', 'off'])}",
            *generator.choice([[], [], [".separator :"], [".separator \\t"]]),
            *generator.choice([[], [], [".nullvalue \\N"], [".nullvalue -"], [".nullvalue NULL"]]),
        ]
        steps = [".once out.csv", "SELECT * FROM source;", ".import --empty-rows keep out.csv copy"]
        ScriptRunner(Shell(db, is_json=False)).run("\n".join(settings + steps))
        copied, original = (typed(db.execute(f"SELECT * FROM {t}")) for t in ("copy", "source"))
        assert copied == original, (shape, settings)


@pytest.mark.parametrize(
    ("content", "command", "row"),
    [
        (",,,,x'00'\n", ".import", (None, "", None, None, b"\0")),
        ('"","","","","x"\n', ".import", ("", "", None, None, "x")),
        ('"","","1","",""\n', ".import", ("", "", 1, None, "")),
        ('\\N,"\\N",\\N,\\N,\n', ".nullvalue \\N\n.import", (None, "\\N", None, None, "")),
        ("\\N,,1,,\n", ".nullvalue ''\n.import", ("\\N", "", 1, None, None)),
        ('"note","name","n"\n"","","1"\n', ".import", (None, "", 1, None, None)),
        ('a b, " c", 1, , 007\n', ".import", ("a b", " c", 1, None, "007")),
        ("a, b, 1, c,  d\n", ".import --keep-spaces", ("a", " b", 1, " c", "  d")),
        ("a,b, 1, c,  d\n", ".import", ("a", "b", 1, " c", "  d")),
        ('"note","name"\r\n,""\r\n', ".import", (None, "", None, None, None)),
        ("a, b,1,2027-01-10,7\n", ".import", ("a", " b", 1, "2027-01-10", 7)),
        (
            "1,5;b;-1.234,50;10.01.2027;2,5\n",
            ".import --decimal-comma",
            ("1,5", "b", -1234.5, "10.01.2027", 2.5),
        ),
        ('a,b,"0,125",,1.234\n', ".import --decimal-comma", ("a", "b", 0.125, None, 1234)),
    ],
)
def test_files_of_other_programs_are_read_as_meant(server, db, tmp_path, content, command, row):
    (tmp_path / "in.csv").write_text(content)
    db.execute("CREATE TABLE t (note TEXT, name TEXT NOT NULL, n NUMERIC, day DATE, untyped)")
    assert shell(server, f"{command} in.csv t") == 0
    assert typed(db.execute("SELECT * FROM t")) == typed([row])


def test_decimal_comma_is_refused_where_it_cannot_apply(server, db, tmp_path, capsys):
    (tmp_path / "in.csv").write_text("n;m\n1,5;2.5\n")
    assert shell(server, ".import --decimal-comma in.csv t") == 2
    assert "needs a numeric column" in capsys.readouterr().err
    db.execute("CREATE TABLE t (n REAL, m REAL)")
    assert shell(server, ".import --decimal-comma in.csv t") == 2
    assert "line 2: the column m gets '2.5', which has a decimal point" in capsys.readouterr().err


def test_blob_near_the_limit_of_a_row_comes_back(server, db):
    db.executescript("CREATE TABLE t (b BLOB); INSERT INTO t VALUES (randomblob(7000000))")
    assert shell(server, ".mode csv", ".once out.csv", "SELECT b FROM t", ".import out.csv t") == 0
    assert db.execute("SELECT count(*), count(DISTINCT b) FROM t").fetchall() == [(2, 1)]


def test_reader_returns_what_was_written():
    generator = random.Random(1)
    for _ in range(300):
        separator, ending = generator.choice(",;\t|"), generator.choice(["\n", "\r\n"])
        rows = [
            ["x" + "".join(generator.choices(',;\t"é \n', k=generator.randrange(4))) for _ in "ab"]
            for _ in range(3)
        ]
        text = io.StringIO()
        csv.writer(text, delimiter=separator, lineterminator=ending).writerows([["a", "b"], *rows])
        content = text.getvalue().encode(generator.choice(["utf-8", "utf-8-sig", "utf-16"]))
        reader = CsvReader(io.BufferedReader(io.BytesIO(content)), "file")
        reader.choose_separator(",", is_fixed=False, has_decimal_commas=False)
        assert [values for _, values in reader][1:] == rows


def test_accents_in_rows_and_paths_work_in_an_ascii_locale(server, db, tmp_path):
    (tmp_path / "é.csv").write_text(SAMPLE)
    query = "SELECT name FROM t;\n"
    (tmp_path / "é.sql").write_text(
        f".import é.csv t\n{query}.mode csv\n{query}.dump\n.once ü.csv\n{query}"
    )
    environment = os.environ | {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "primacy", "sql", server.url, "-c", ".read é.sql"]
    assert (
        subprocess.check_output(command, env=environment, timeout=120).decode().count("José") == 3
    )
    assert "Zoë" in (tmp_path / "ü.csv").read_text()
