"""The places of a statement in which a value can stand, and the expressions that can use it.

In a statement, `{t}` is the table of the type under test, and `{o}` one of another type. Both have
the columns `id`, `k`, `v` and `u`. `k` is the id of some other row, so that a join on it has to
gather. `v` may have different values that are equal, such as 1.0 and 1.00, and `u` has only one of
them, for results that show a representative of a group. `<x>` stands for an expression of `x`.

A prefix names the engines, as in `statements.py`.
"""

ORDINARY_STATEMENTS = """
SELECT id, <v> FROM {t} ORDER BY <v> DESC, id;
SELECT id FROM {t} ORDER BY <v>, id LIMIT 5 OFFSET 1;
SELECT a.id, <a.v>, <b.v> FROM {t} a LEFT JOIN {t} b ON b.id = a.k;
SELECT * FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT a.id, b.id FROM {t} a JOIN {t} b ON <a.v> = <b.v>;
SELECT a.id, b.id FROM {t} a JOIN {t} b USING (v);
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE <a.v> < <b.v> OR <b.v> IS NULL;
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE a.v = {value} OR b.v IN ({value}, NULL);
SELECT a.id, a.v FROM {t} a JOIN {t} b ON b.id = a.k ORDER BY <b.v>, 2 DESC, a.id;
SELECT min(id), count(*) FROM {t} GROUP BY <v>;
SELECT u, count(*) FROM {t} GROUP BY u ORDER BY u;
SELECT u, count(*) FROM {t} GROUP BY u HAVING u <> {value} AND count(*) > 0 ORDER BY 2, 1;
SELECT min(a.id), count(*) FROM {t} a JOIN {t} b ON b.id = a.k GROUP BY <b.v>;
SELECT DISTINCT u FROM {t};
SELECT count(<v>), count(DISTINCT <v>) FROM {t};
SELECT min(u), max(u) FROM {t};
SELECT k % 2, min(u), max(u) FROM {t} GROUP BY k % 2 HAVING count(*) > 1;
SELECT id, rank() OVER (ORDER BY <v>), count(*) OVER (PARTITION BY <v>) FROM {t};
SELECT id, <v>, lag(<v>) OVER (ORDER BY id) FROM {t};
SELECT u FROM {t} WHERE id < 7 UNION SELECT u FROM {t} WHERE id > 4;
SELECT u FROM {t} EXCEPT SELECT u FROM {t} WHERE id < 4;
SELECT u FROM {t} INTERSECT SELECT u FROM {t} WHERE id < 4;
SELECT id FROM {t} WHERE <v> IN (SELECT <v> FROM {t} WHERE id < 4);
SELECT id FROM {t} a WHERE EXISTS (SELECT 1 FROM {t} b WHERE <b.v> = <a.v> AND b.id > a.id);
SELECT id, (SELECT <b.v> FROM {t} b WHERE b.id = a.k) AS x FROM {t} a;
SELECT id FROM {t} WHERE v >= (SELECT max(u) FROM {t} WHERE id < 4);
UPDATE {t} SET k = 0 WHERE <v> IN (SELECT * FROM (SELECT <v> FROM {t} WHERE id < 4) q);
DELETE FROM {t} WHERE id IN (SELECT id FROM
  (SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE <a.v> > <b.v>) q);
INSERT INTO {t} SELECT id + 100, k, v, u FROM {t};
spa: INSERT INTO {t} SELECT a.id + 100, a.k, b.v, a.u FROM {t} a JOIN {t} b ON b.id = a.k
  RETURNING id, <v>;
UPDATE {t} SET id = id + 100;
"""
"""They must not be refused for an ordinary type, if each `<x>` is just `x`."""

STATEMENTS = """
SELECT id, <x> FROM (SELECT id, <v> AS x FROM {t} ORDER BY id LIMIT 99) q;
SELECT q.id, <x> FROM (SELECT id, k, <v> AS x FROM {t}) q JOIN {t} b ON b.id = q.k;
SELECT id FROM (SELECT id, <v> AS x FROM {t} ORDER BY id LIMIT 99) q ORDER BY <x>, id;
WITH q (n, x) AS (SELECT id, v FROM {t} ORDER BY id LIMIT 99)
  SELECT a.n, <a.x> FROM q a JOIN q b ON b.n = a.n + 1;
SELECT <x> FROM (SELECT u AS x FROM {t} GROUP BY u) q;
SELECT <u>, count(*) FROM {t} GROUP BY u HAVING count(*) > 0;
SELECT <max(u)>, <min(u)> FROM {t};
SELECT id, <(SELECT b.v FROM {t} b WHERE b.id = a.k)> AS x FROM {t} a;
SELECT id, <first_value(v) OVER (ORDER BY id ROWS 1 PRECEDING)> FROM {t};
SELECT id, <x> FROM (SELECT id, v AS x FROM {t} UNION ALL SELECT k, v FROM {o}) q;
SELECT id, <v> FROM {t} UNION ALL SELECT id + 50, v FROM {o} ORDER BY 2, 1;
SELECT id, <v> FROM {t} UNION SELECT id + 50, v FROM {o};
SELECT a.id, b.id FROM {t} a JOIN {o} b ON <a.v> = b.v;
SELECT a.id, b.id FROM {t} a JOIN {o} b USING (v);
SELECT a.id, a.v < b.v, coalesce(a.v, b.v) FROM {t} a JOIN {o} b ON b.id = a.k;
SELECT id FROM {o} WHERE v IN (SELECT <v> FROM {t});
SELECT id FROM {o} WHERE v NOT IN (SELECT <v> FROM {t} WHERE v IS NOT NULL);
SELECT id FROM {o} WHERE k = 1 OR v IN (SELECT <v> FROM {t});
pay: SELECT id FROM {o} WHERE v > ANY (SELECT <v> FROM {t});
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE <a.v>;
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE (a.v, 1) < (b.v, 2);
SELECT sum(<v>), avg(<v>) FROM {t};
SELECT k % 2, sum(<v>), avg(<v>) FROM {t} GROUP BY k % 2 HAVING count(*) > 1;
SELECT sum(<b.v>), avg(<b.v>) FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT sum(DISTINCT u), avg(DISTINCT u) FROM {t};
SELECT id, sum(<v>) OVER (ORDER BY id) FROM {t};
pay: SELECT bit_or(<v>), bit_and(<v>), bit_xor(<v>) FROM {t};
p: SELECT bool_or(<v>), every(<v>) FROM {t};
p: SELECT array_agg(<v> ORDER BY v, id)::text, json_agg(v ORDER BY id)::text FROM {t};
p: SELECT DISTINCT ON (v) id FROM {t} ORDER BY v, id;
p: SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY u) FROM {t};
p: SELECT a::text, b FROM {t} a JOIN {t} b ON b.id = a.k;
p: SELECT u, count(*) FROM {t} GROUP BY ROLLUP (u);
ay: SELECT u, count(*) FROM {t} GROUP BY u WITH ROLLUP;
a: SELECT u, count(*) FROM {t} GROUP BY u LIMIT 3;
say: SELECT group_concat(<v> ORDER BY v, id) FROM {t};
WITH RECURSIVE r (n, x) AS (SELECT id, v FROM {t} WHERE id < 4 UNION ALL
  SELECT n + 4, x FROM r WHERE n < 9) SELECT n, <x> FROM r;
INSERT INTO {o} (id, v) SELECT id + 100, <v> FROM {t};
INSERT INTO {o} (id, v) SELECT id + 100, <v> FROM {t} WHERE id = {row};
INSERT INTO {o} (id, v) VALUES (100, (SELECT <v> FROM {t} WHERE id = {row})), (101, NULL);
UPDATE {o} SET v = (SELECT <v> FROM {t} WHERE id = {row});
UPDATE {o} SET v = (SELECT <b.v> FROM {t} b WHERE b.id = {o}.k);
ay: UPDATE {o} a JOIN {t} b ON b.id = a.k SET a.v = <b.v>;
sp: UPDATE {o} SET v = <b.v> FROM {t} b WHERE b.id = {o}.k RETURNING {o}.id, {o}.v;
spa: DELETE FROM {o} WHERE v IN (SELECT <v> FROM {t}) RETURNING id, v;
pay: DELETE FROM {o} WHERE v IN (SELECT <v> FROM {t} FOR UPDATE);
p: UPDATE {t} SET k = 0 WHERE v IN (SELECT v FROM {t} WHERE id < 7 FOR UPDATE);
UPDATE {t} SET id = id + 100, u = <v>;
sp: UPDATE {t} SET id = id + 100 RETURNING id, <v>;
"""

EXPRESSIONS = """
x + 0; x - 5; -x; x * x; x * 1.5; x / 3; x / 7 * 7; x % 7; x & 2; ~x; x << 1; NOT x; x + x; x - x;
x = 1; x >= 2; x = 24; x > 0.1; x = 2.5; x = '1'; x < 'b'; x = 'A'; x = 'low'; x > '2024-01-01';
x IN (1, 2); x IN ('a', 'low'); x BETWEEN 1 AND 3; x BETWEEN 'a' AND 'm'; x IS NULL; x IS TRUE;
x LIKE 'a%'; x LIKE '0%'; x LIKE '%.0%'; CASE x WHEN 1 THEN 1 WHEN 3 THEN 2 END;
CASE x WHEN 'low' THEN 1 END; CASE WHEN x IS NULL THEN NULL ELSE x END; CASE WHEN x THEN 1 END;
coalesce(x, x); coalesce(x, -1); coalesce(x, 0.5); coalesce(x, 'a'); nullif(x, 1); nullif(x, 'a');
abs(x); round(x); round(x, 1); floor(x); sign(x); length(x); upper(x); trim(x); substr(x, 1, 2);
replace(x, 'a', 'b'); concat(x, ''); CAST(x AS decimal(30,8)); date(x);
sp: x || ''; sp: CAST(x AS text); sp: CAST(x AS integer); sp: CAST(x AS real); sp: +x;
s: typeof(x); s: quote(x); s: hex(x); s: CAST(x AS blob); s: CAST(x AS numeric); s: max(x, 'a');
s: x COLLATE NOCASE; s: x COLLATE BINARY; s: json_array(x); s: json(x); s: x -> '$'; s: x IS 1;
s: likely(x); s: iif(1, x, 0);
p: pg_typeof(x)::text; p: pg_collation_for(x); p: to_jsonb(x); p: ARRAY[x]; p: ROW(x)::text;
p: x[1]; p: cardinality(x); p: lower(x); p: x COLLATE "C"; p: octet_length(x); p: x::varchar(2);
p: x::char(3); p: x::interval; p: x::timestamptz; p: x + interval '1 month'; p: x @> x; p: (x).n;
p: extract(epoch FROM x); p: x AT TIME ZONE 'Asia/Tokyo'; p: x -> 'a'; p: x::money;
pay: greatest(x, x); pay: least(x, '2');
ay: CAST(x AS CHAR); ay: CAST(x AS SIGNED); ay: CAST(x AS UNSIGNED); ay: CAST(x AS DOUBLE);
ay: CAST(x AS BINARY); ay: CAST(x AS DATETIME(6)); ay: CAST(x AS TIME); ay: CAST(x AS FLOAT);
ay: CONVERT(x USING utf8mb4); ay: hex(x); ay: bin(x); ay: ascii(x); ay: md5(x); ay: char_length(x);
ay: collation(x); ay: weight_string(x); ay: x DIV 2; ay: x <=> 2; ay: if(x, 1, 0); ay: if(1, x, 0);
ay: ifnull(x, 0); ay: field(x, 1, 3); ay: find_in_set('low', x); ay: format(x, 3); ay: elt(x, 5, 6);
ay: lpad(x, 9, '.'); ay: left('abcdef', x); ay: x + INTERVAL 1 DAY; ay: year(x); ay: x RLIKE '^a';
ay: unix_timestamp(x); ay: time_to_sec(x); ay: json_array(x); ay: json_extract(x, '$.a');
ay: json_object('a', x); ay: json_type(x); ay: ST_AsText(x); ay: x = x'61'; ay: x = 20240131;
ay: x COLLATE utf8mb4_bin;
"""

AFFINITY_USES = """
SELECT id, CAST(k * 1.0 AS numeric) FROM {t} UNION SELECT id + 50, v FROM {o};
SELECT id, k + 0 FROM {t} UNION ALL SELECT id + 50, v FROM {o} ORDER BY 2, 1;
DELETE FROM {t} WHERE id IN (SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE a.v < 5);
DELETE FROM {o} WHERE id IN (SELECT a.id FROM {o} a JOIN {o} b ON b.id = a.k WHERE a.v < '5');
"""

LABEL_USES = """
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE a.v IN ('low', '3') OR b.v LIKE 'h%';
SELECT a.id, upper(b.v), concat(a.v, '.'), left(a.v, 2), coalesce(a.v, 'none'), CAST(a.v AS CHAR)
  FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT a.id, CASE a.v WHEN 'low' THEN 1 ELSE 0 END, if(a.k > 3, a.v, b.v)
  FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT sum(a.v = 'low'), count(*) FROM {t} a JOIN {t} b ON b.id = a.k
  WHERE find_in_set('high', b.v) OR find_in_set('3', a.v) > 0;
SELECT id, v FROM {t} WHERE v >= 2 AND v & 1 ORDER BY v + 0, id;
SELECT avg(v), sum(v + 0) FROM {t};
SELECT n FROM (SELECT k, v + 0 AS n FROM {t}) a JOIN {t} b ON b.id = a.k WHERE n >= 2;
"""
"""Uses of an ENUM or SET that need only its text, or that the shards evaluate."""

NUMBER_USES = """
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE a.v >= 2;
SELECT a.id, a.v & 2, CAST(b.v AS UNSIGNED) FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k ORDER BY a.v + 0, a.id;
SELECT a.id, find_in_set('high', b.v) FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT avg(a.v) FROM {t} a JOIN {t} b ON b.id = a.k;
SELECT u FROM {t} GROUP BY u HAVING u > 1;
SELECT id, v FROM {t} ORDER BY v, id;
SELECT a.id, b.id FROM {t} a JOIN {o} b USING (v);
SELECT id FROM {t} WHERE k IN (SELECT v FROM {t});
SELECT id, x + 0 FROM (SELECT id, v AS x FROM {t} ORDER BY id LIMIT 99) q;
DELETE FROM {t} WHERE id IN (SELECT id FROM
  (SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k WHERE a.v + 0 < b.k) q);
UPDATE {o} a JOIN {t} b ON b.id = a.k SET a.v = b.v;
INSERT INTO {o} (id, v) SELECT id + 100, v FROM {t} WHERE v IN ('3', '1');
"""

_GATHERED = "SELECT a.id, {} FROM {{t}} a JOIN {{t}} b ON b.id = a.k"
KEPT = [
    (["smallint unsigned"], _GATHERED.format("(a.v + 1) DIV 2 + 18446744073709000000, -a.v")),
    (["double(9,2)"], _GATHERED.format("concat(a.v)")),
    (["year"], _GATHERED.format("a.v = 24, a.v > 70, concat(a.v)")),
    (["blob"], _GATHERED.format("coalesce(a.v, b.id), a.v = CAST(upper(a.v) AS CHAR)")),
    (["tinyblob"], "SELECT count(DISTINCT CASE WHEN v IS NULL THEN NULL ELSE v END) FROM {t}"),
    (["decimal(9,5)"], "SELECT k % 3, avg(v), avg(id * 1.00000) FROM {t} GROUP BY k % 3"),
    (["int"], "SELECT x * 7 FROM (SELECT k, id / 7 AS x FROM {t}) a JOIN {t} b ON b.id = a.k"),
    (["int", "decimal(20,10)"], "INSERT INTO {o} (id, v) SELECT id + 100, k / 7 FROM {t}"),
    (["int", "double"], "INSERT INTO {o} (id, v) SELECT 100, avg(id * id) FROM {t}"),
    (["decimal(20,10)"], "UPDATE {t} SET id = id + 100, v = k / 7"),
    (["varchar(9) CHARSET utf16", "blob"], "INSERT INTO {o} (id, v) SELECT id + 100, v FROM {t}"),
]
"""The types of `{t}` and `{o}`, each with a statement that depends on more than their values."""

_IN = "DELETE FROM {t} WHERE v IN (SELECT v FROM {o})"
_NOT_IN = "SELECT id FROM {t} WHERE v NOT IN (SELECT v FROM {o} WHERE v IS NOT NULL)"
_LOCKING = "DELETE FROM {t} WHERE v IN (SELECT v FROM {o} FOR UPDATE)"
_SHOWN = ["SELECT * FROM {t} a JOIN {t} b ON b.id = a.k", _GATHERED.format("b.v AS x")]
_COPIED = ["INSERT INTO {t} SELECT id + 100, k, v, u FROM {t}", "UPDATE {t} SET id = id + 100"]
_PADDED = {"int(6) zerofill": ["5"], "longtext": ["'a'"]}
PITFALLS = [
    ("ay", {"bigint unsigned": ["0", "10203"], "time": ["'01:02:03'"]}, [], [_IN, _LOCKING]),
    ("y", {"decimal(9,2)": ["0.1", "1"], "int": ["0", "1"]}, [_IN], [_NOT_IN]),
    ("y", {"int": ["0", "1"], "decimal(9,2)": ["0.1", "1"]}, [_IN, _NOT_IN], []),
    (
        "ay",
        {"set('low','3')": ["'low'", "'3'"], "varchar(9)": ["'a'", "'abc'"]},
        [
            "DELETE FROM {t} WHERE id IN (SELECT k FROM {o} FOR UPDATE)",
            "DELETE FROM {t} WHERE id IN (SELECT k FROM {o} WHERE k < 0 FOR UPDATE)",
        ],
        ["DELETE FROM {t} WHERE v IN (SELECT char_length(v) FROM {o} FOR UPDATE)"],
    ),
    (
        "ay",
        {"bigint": ["7"], "text": ["'a'"]},
        ["UPDATE {o} SET v = (SELECT coalesce(k, 0.5) FROM {t} WHERE id = 2)"],
        ["INSERT INTO {o} (id, v) SELECT id + 100, coalesce(v, 0.5) FROM {t}"],
    ),
    ("ay", {"bigint": ["1e12", "-1e12"], "int": ["2147483647", "-2147483648"]}, [_IN, _NOT_IN], []),
    (
        "ay",
        {"decimal(9,2)": ["5000", "0.01"], "decimal(4,2)": ["99.99"]},
        [_IN, _NOT_IN, _GATHERED.format("floor(b.v)")],
        [],
    ),
    (
        "ay",
        {"time": ["'00:00:01'"], "year": ["2024"]},
        [],
        ["INSERT INTO {o} SELECT id + 100, k, v, u FROM {t}"],
    ),
    (
        "a",
        {"timestamp NULL": ["0", "'2024-01-31'"]},
        [_GATHERED.format("b.v, unix_timestamp(b.v)")],
        [],
    ),
    ("ay", {"float": ["2e19"], "bigint unsigned": ["~0"]}, [], [_IN]),
    (
        "a",
        {"json": ["'1'", "'[2]'"]},
        [
            "SELECT json_array(max(v)), json_array(min(v)) FROM {t}",
            "SELECT id, json_array(first_value(v) OVER w, lag(v) OVER w) AS x FROM {t}"
            " WINDOW w AS (ORDER BY id)",
            _GATHERED.format("json_array(coalesce(a.v, b.v), ifnull(a.v, '3')) AS x"),
        ],
        [],
    ),
    ("ay", {"enum('b','1')": ["'b'", "'1'"]}, [], [_GATHERED.format("least(b.v, '2') + 0")]),
    (
        "ay",
        {"float(9,3)": ["1"], "tinytext": ["'a'"]},
        [],
        ["SELECT v FROM {t} UNION SELECT v FROM {o}"],
    ),
    ("a", {"enum('b','?')": ["'b'", "'?'"]}, [], ["SELECT u FROM {t} GROUP BY u LIMIT 1"]),
    ("p", {"text": ["'a'", "'B'"], "text COLLATE caseless": ["'A'"]}, [_LOCKING], []),
    ("ay", {"double": ["1e-30", "0.1e0 + 0.2e0"]}, _SHOWN, []),
    (
        "ay",
        {"double(9,2)": ["-0.1", "0.11", "0.1", "0.03"]},
        [
            "SELECT sum(v * 0.15), sum(v * k) FROM {t}",
            "SELECT id FROM {t} ORDER BY v * v, id DESC",
            "SELECT x + 0e0 FROM (SELECT k, -v AS x FROM {t}) a JOIN {t} b ON b.id = a.k",
        ],
        ["UPDATE {t} SET k = 0 WHERE -v IN (SELECT * FROM (SELECT -v FROM {t}) q)"],
    ),
    ("y", {"json": ["'[1, 2.5]'"]}, [*_COPIED, _GATHERED.format("b.v -> '$[1]' AS x")], []),
    ("y", {"json": ["'1e-30'", "json_array(1.50)"]}, _SHOWN, _COPIED),
    ("ay", {"blob": ["'a'"]}, [], [_GATHERED.format("json_array(b.v)")]),
    ("y", _PADDED, _SHOWN, [_GATHERED.format("concat(a.v)")]),
    (
        "a",
        _PADDED,
        [_GATHERED.format("concat(a.v)")],
        ["SELECT v FROM {t} UNION SELECT v FROM {o}"],
    ),
]
"""Engines, the types of `{t}` and `{o}` with values, and statements to answer and to refuse."""

TIMESTAMP_USES = (
    [
        *_SHOWN,
        "SELECT id, v FROM {t} ORDER BY v, id",
        "SELECT id FROM {t} ORDER BY v DESC, id LIMIT 7",
        "SELECT id, v FROM {t} ORDER BY 2, concat(id)",
        "SELECT max(v) FROM {t} WHERE v >= '2024-10-27 03:00'",
        "INSERT INTO {t} SELECT id + 100, k, v, u FROM {t} WHERE unix_timestamp(v) < 1729987200",
    ],
    [
        *_COPIED,
        _GATHERED.format("unix_timestamp(b.v)"),
        "SELECT a.id FROM {t} a JOIN {t} b ON b.id = a.k ORDER BY b.v, a.id",
        "SELECT v, count(*) FROM {t} GROUP BY v ORDER BY v",
        "DELETE FROM {t} WHERE v IN (SELECT v FROM {t} b WHERE id < 9 FOR UPDATE)",
    ],
)
"""The statements to answer and to refuse if some values are in the hour that repeats."""
