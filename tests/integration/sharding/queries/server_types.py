"""Asks a server for its column types, and for values that each of them accepts."""

import json
from contextlib import suppress

from primacy.driver.exceptions import Error

VALUES = [
    each.split("|")
    for each in (
        "1|2|3|10|01",
        "0|-1|7|100|-128|127",
        "24|1999|2024|70|255|32767",
        "16777217|2147483647|4294967295|9007199254740993|9223372036854775807|18446744073709551615",
        "1.0|1.00|0.1|2.5|-0.0|-7.125|0.00495|99.99",
        "1234567|1234568|1e-30|1e300|0.30000000000000004|123456789012345678901234567890123.5",
        "NaN|Infinity|-Infinity|infinity|epoch",
        "a|A|a |b|B|ab|a\t|",
        "é|e|É|ß|ss|z|å|😀|я|中",
        f'o\'hara|a\\b|100%|"q"|NULL|{{a}}|a,b| a|{"x" * 700}',
        "low|high|normal|low,high|high,normal",
        "true|false",
        "101|000|1010|11111111",
        "2024-01-31|2024-02-29|1999-12-31|0001-01-01|0000-00-00|9999-12-31",
        "2024-01-01 10:00:00|2024-01-01 10:00:00.000001|2024-01-01 10:00:00.5|1970-01-02 00:00:00",
        "2024-01-01 10:00+02|2024-01-01 08:00+00|2024-10-27 00:30+00|2024-10-27 01:15+00",
        "01:02:03|00:00:00|23:59:59.999999|24:00:00|-30:00:00.5|838:59:59|10:00+02|08:00+00",
        "1 month|30 days|720 hours|-1 day 1 second|1 year -1 day",
        '[1]|[1, 2]|{"a": 1}|{"a": 1.0}|{"b":1,"a":[null]}|null|"a"',
        "00000002-0000-1000-8000-000000000001|00000001-0000-1000-8000-000000000002"
        "|f0000000-0000-4000-8000-000000000000",
        "10.0.0.1|9.0.0.2|10.0.0.0/8|::1|::ffff:1.2.3.4|08:00:2b:01:02:03|08:00:2b:01:02:04",
        "(1,2)|(0,1)|(1,)|(,)|(3,a)|[(0,0),(1,0.1)]|((0,0),(1,1),(2,0))|((0,0),(1,3),(2,0))",
        "<(1,2),3>|<(0,0),0.1>|{1,2,3}|{1,-1,0.1}|[(0,0),(2,2)]|(2,2),(0,0)|(1,4),(0,0)|(0.1,1),(0,0)",
        "[1,3)|[1,2]|[2,)|empty|[2024-01-01,2024-02-01)|[2024-01-05,)",
        "{}|{[1,3)}|{[1,2),[5,7)}|{[2024-01-01,2024-02-01)}",
        "<a>b</a>|a & b|$.a|$[0]|0/16B3748|1/0|10:20:10,14|10:30:|1 2|2 1",
        "POINT(1 2)|POINT(0 0.1)|LINESTRING(0 0,1 1)|POLYGON((0 0,1 1,2 0,0 0))|MULTIPOINT(1 1)"
        "|MULTILINESTRING((0 0,1 1))|MULTIPOLYGON(((0 0,1 1,2 0,0 0)))"
        "|GEOMETRYCOLLECTION(POINT(1 1))",
        "pg_class|pg_type|int4|simple|english|pg_catalog|public|pi|version|pi()|version()"
        "|C|POSIX|+(int4,int4)|-(int4,int4)|pg_monitor|pg_monitor=r/pg_monitor|!!",
    )
]
"""Groups of texts that are related, such as those that some types take for equal."""
VALUES_PER_TYPE = 9

ORDINARY = {
    "sqlite": ["integer", "real", "text", "blob", "numeric"],
    "postgresql": ["bigint", "numeric(12,3)", "double precision", "text", "boolean", "mood"],
    "mariadb": ["int", "decimal(20,10)", "double", "varchar(800)", "datetime(6)", "varbinary(800)"],
}
ORDINARY["mysql"] = ORDINARY["mariadb"]

_POSTGRESQL_DEFINITIONS = """
CREATE TYPE mood AS ENUM ('low', 'normal', 'high', '3', '1');
CREATE TYPE entry AS (n int, label text);
CREATE TYPE span AS RANGE (subtype = float8);
CREATE DOMAIN positive AS numeric(9,2) CHECK (VALUE > 0);
CREATE DOMAIN code AS char(4) COLLATE "und-x-icu";
CREATE DOMAIN feeling AS mood;
CREATE DOMAIN numbers AS int[];
CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
CREATE EXTENSION citext
"""
_POSTGRESQL_TYPES = """
SELECT format_type(t.oid, -1), t.typmodin <> 0, t.typcollation <> 0
FROM pg_type t JOIN pg_type e ON e.oid = coalesce(
  (SELECT oid FROM pg_type WHERE typarray = t.oid), t.oid)
LEFT JOIN pg_class c ON c.oid = e.typrelid
WHERE e.typtype <> 'p' AND coalesce(c.relkind, 'c') = 'c' AND e.typcategory <> 'Z'
  AND e.typname <> 'gtsvector' OR e.typname = 'char' ORDER BY 1"""
"""It leaves out the rows of tables, and the internal types of which no value can be entered."""
_POSTGRESQL_ACCEPTS = """
CREATE FUNCTION pg_temp.accepted(type text, texts json) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE item text;
BEGIN
  FOR item IN SELECT json_array_elements_text(texts) LOOP
    BEGIN
      EXECUTE 'SELECT ' || quote_literal(item) || '::' || type;
      RETURN NEXT item;
    EXCEPTION WHEN others THEN NULL;
    END;
  END LOOP;
END $$"""
LABELS = "('low','normal','high','3','1','o''hara','é')"


def literal(text, engine):
    escaped = text.replace("\\", "\\\\") if engine.startswith("m") else text
    return "'" + escaped.replace("'", "''") + "'"


def accepts(session, sql):
    with suppress(Error):
        session.execute(sql)
        return True
    return False


class SqliteTypes:
    """SQLite has no list of types. A column has an affinity and a collation, or a STRICT type."""

    def __init__(self, pair):
        self._session = pair.whole
        self.names = ["integer", "real", "text", "blob", "numeric", ""]
        self.names += [f"{each} STRICT" for each in ("int", "real", "text", "blob", "any")]
        self._collations = sorted(row[1] for row in pair.whole.query("PRAGMA collation_list"))

    def declaration(self, name, random):
        return f"{name} COLLATE {random.choice(self._collations)}"

    def accepted(self, _declaration, table, groups):
        for text in (each for group in groups for each in group):
            forms = [literal(text, "sqlite"), f"x'{text.encode().hex()}'"]
            with suppress(ValueError):
                forms.insert(1, repr(json.loads(text) + 0)) if text[:1].isdigit() else None
            yield from _storable(self._session, table, forms[len(text) % 2 :][:2])


class PostgresTypes:
    def __init__(self, pair):
        self._session = pair.whole
        for session in (*pair.sessions.values(), pair.whole):
            for statement in _POSTGRESQL_DEFINITIONS.split(";"):
                session.execute(statement)
        self._session.execute(_POSTGRESQL_ACCEPTS)
        self._types = {name: facts for name, *facts in self._session.query(_POSTGRESQL_TYPES)}
        self.names = list(self._types)

    def declaration(self, name, random):
        has_modifier, has_collation = self._types[name]
        element = name.removesuffix("[]")
        if has_modifier and random.random() < 0.6:
            head, zone, rest = element.partition(" with")
            name = f"{head}({random.choice([3, 4])}){zone}{rest}{name.removeprefix(element)}"
        collations = ["", ' COLLATE "C"', ' COLLATE "sv-x-icu"', " COLLATE caseless"]
        return name + random.choice(collations) * has_collation

    def accepted(self, declaration, _table, groups):
        name = declaration.partition(" COLLATE")[0]
        element = name.removesuffix("[]")
        # The last two are for the domain yes_or_no of the information schema.
        texts = json.dumps([*(each for group in groups for each in group), "YES", "NO"])
        query = "SELECT pg_temp.accepted(%s, %s) LIMIT 20"
        rows = self._session.query(query, (element, texts))
        values = [f"{literal(text, 'postgresql')}::{element}" for (text,) in rows]
        if name == element or not values:
            return values
        arrays = [f"ARRAY[{one}, {other}]" for one in values[:2] for other in (*values[:2], "NULL")]
        if element in ("numbers", "int2vector", "oidvector"):  # These are arrays themselves.
            return ["'{}'", f"ARRAY[{values[0]}]"]
        return ["'{}'", f"ARRAY[ARRAY[{values[-1]}]]", *arrays]


class MysqlTypes:
    """No table lists the types, so this tries each keyword and plugin as one."""

    def __init__(self, pair):
        self._session = session = pair.whole
        self._engine = pair.engine
        words = session.query(
            "SELECT lower(word) FROM information_schema.keywords WHERE word RLIKE '^[a-zA-Z]' UNION"
            " SELECT plugin_name FROM information_schema.plugins WHERE plugin_type = 'DATA TYPE'"
        )
        spellings = (
            next(filter(self._is_type, (word, f"{word}(9)", word + LABELS)), None)
            for (word,) in sorted(words)
            if word != "serial"  # It stands for a key with generated values.
        )
        columns = ", ".join(f"c{n} {each}" for n, each in enumerate(filter(None, spellings)))
        session.execute(f"CREATE TABLE spellings ({columns})")
        self.names = sorted({row[1] for row in session.query("SHOW COLUMNS FROM spellings")})
        self.names += ["json"] * ("json" not in self.names)  # MariaDB shows it as text.
        session.execute("DROP TABLE spellings")
        query = "SELECT collation_name FROM information_schema.collations WHERE id > 0 ORDER BY 1"
        self._collations = [name for (name,) in session.query(query)]

    def _is_type(self, declaration):
        """The server parses the statement, and then finds that the table is missing."""
        try:
            self._session.execute(f"ALTER TABLE missing MODIFY c {declaration}")
        except Error as error:
            return "doesn't exist" in error.what
        raise AssertionError("the table exists")

    def declaration(self, name, random):
        base = name.partition("(")[0]
        sizes = ["", "(3)", "(6)", "(20)", "(9,2)", "(40,28)"]
        if base in ("enum", "set"):
            sizes = [LABELS]
        elif base in ("year", "json") or base.endswith(("text", "blob")):
            sizes = [""]
        options = [""]
        if base.endswith("int") or base in ("decimal", "float", "double"):
            options += [" UNSIGNED", " ZEROFILL"]
        elif base.endswith(("char", "text")) or base in ("enum", "set"):
            options += [f" COLLATE {each}" for each in random.sample(self._collations, 3)]
        declarations = [base + size + option for size in sizes for option in options]
        random.shuffle(declarations)
        return next(each for each in [*declarations, name] if self._is_column(each))

    def _is_column(self, declaration):
        if not self._is_type(declaration):
            return False
        is_valid = accepts(self._session, f"CREATE TABLE trial (c {declaration})")
        return is_valid and accepts(self._session, "DROP TABLE trial")

    def accepted(self, declaration, table, groups):
        for text in (each for group in groups for each in group):
            forms = [literal(text, self._engine)]
            if text.endswith(")") and text[0].isupper():
                forms.append(f"ST_GeomFromText({forms[0]})")
            elif declaration.startswith("bit") and text.isdigit():
                forms.insert(0, text)
            yield from list(_storable(self._session, table, forms))[:1]


def _storable(session, table, values):
    return (v for v in values if accepts(session, f"REPLACE INTO {table} (id, v) VALUES (0, {v})"))


def types_of(pair):
    return {"sqlite": SqliteTypes, "postgresql": PostgresTypes}.get(pair.engine, MysqlTypes)(pair)
