"""Each kind of conflict stops a MariaDB link, and resolving it leaves three sites identical."""

from random import Random

import pymysql
import pytest
from tests.integration.multiprimary.mariadb_sql import run, script, values
from tests.integration.multiprimary.sites import LONG_LEASE, command, links, verify, wait_for

from primacy.local.group import local_group

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

TYPES = {
    "TINYINT UNSIGNED": "255",
    "MEDIUMINT": "-5",
    "DECIMAL(30, 7)": "-12345.678",
    "FLOAT": "0.1",
    "DOUBLE": "1e300",
    "BIT(11)": "5",
    "YEAR": "2001",
    "DATE": "'2001-02-03'",
    "TIME(3)": "'-10:00:00.5'",
    "DATETIME(6)": "NOW(6)",
    "TIMESTAMP": "NOW()",
    "CHAR(3)": "'é'",
    "CHAR(200)": "'😀'",
    "VARCHAR(300)": "NULL",
    "VARCHAR(400) COMPRESSED": "REPEAT('a', 300)",
    "TEXT COMPRESSED": "REPEAT('a', 300)",
    "LONGBLOB": "REPEAT(x'00ff', 50000)",
    "ENUM('a', 'b')": "'b'",
    "SET('a', 'b')": "'a,b'",
    "JSON": "'[1]'",
    "UUID": "UUID()",
    "POINT": "POINT(1, 2)",
    "TEXT UNIQUE": "'long'",
    "INT AS (LENGTH(v)) VIRTUAL": "DEFAULT",
}
SCHEMA = f"""
    DROP TABLE IF EXISTS child, t, `é %s`, heap;
    CREATE TABLE t(id INT PRIMARY KEY, v VARCHAR(20), u INT UNIQUE);
    CREATE TABLE child(id INT PRIMARY KEY, t INT REFERENCES t(id) ON DELETE CASCADE);
    CREATE TABLE heap(v INT);
    CREATE TABLE `é %s`({", ".join(f"c{at} {it}" for at, it in enumerate(TYPES))},
        id INT PRIMARY KEY, v TEXT);
    INSERT INTO `é %s` VALUES ({", ".join(TYPES.values())}, 1, '');
    INSERT INTO heap VALUES (0);
    INSERT INTO t SELECT seq, 'old', seq FROM seq_1_to_7
"""
AT_BOTH = """
    UPDATE t SET v = 'first {n}' WHERE id = 1;
    UPDATE t SET v = 'updated {n}' WHERE id = 1;
    UPDATE `é %s` SET v = REPEAT('x', {n});
    UPDATE t SET v = 'same' WHERE id = 2;
    DELETE FROM t WHERE id = 3;
    INSERT INTO t VALUES (10, 'inserted {n}', NULL), (1{n}, 'bystander {n}', NULL);
    INSERT INTO child VALUES ({n}, 10);
    INSERT INTO t VALUES (2{n}, 'unique {n}', 20)
"""


@pytest.fixture(scope="module", params=["mesh", "ring", "star"])
def sites(request):
    options = {"parameters": {"topology": request.param}, "settings": LONG_LEASE}
    with local_group("sites", 3, engine="mariadb", **options) as group:
        yield list(group.members.values())


@pytest.fixture(autouse=True)
def _tables(sites):
    script(sites[0], SCHEMA)


def is_stopped(site):
    return "conflict" in links(site, "reason").values()


def conflict(sites, at_one, at_two):
    """Return what the first two sites held before they met again."""
    one, two, _ = sites
    verify(one)
    command(two, "link", "pause")
    script(one, at_one)
    script(two, at_two)
    written = contents(one), contents(two)
    command(two, "link", "resume")
    wait_for(lambda: is_stopped(two), expected=True)
    return written


def wait_until_settled(sites):
    verify(sites[0])
    wait_for(lambda: list(map(is_stopped, sites)), [False] * 3)


@pytest.mark.parametrize("n", [1, 2])
@pytest.mark.release_on("mesh", 1)
def test_one_command_resolves_all_rows_at_all_sites(sites, n):
    at_one = "; DELETE FROM t WHERE id > 3 AND id < 8; INSERT INTO t VALUES (30, 'reused', 5)"
    at_two = "; UPDATE t SET v = 'revived' WHERE id = 4"
    conflict(sites, AT_BOTH.format(n=1) + at_one, AT_BOTH.format(n=2) + at_two)
    command(sites[1], "link", "resolve", "--keep", f"site{n}")
    wait_until_settled(sites)

    expected = ["bystander 1", "bystander 2", f"inserted {n}", "reused", *["revived"] * (n - 1)]
    assert values(sites[2]) == [*expected, "same", f"unique {n}", f"updated {n}"]
    assert run(sites[2], "SELECT id FROM child") == [1, 2]
    (typed,) = command(sites[2], "conflicts", "list", "--table", "é %s", "--limit", 1)["conflicts"]
    assert (typed["winning"]["v"], typed["losing"][0]["v"]) == ("x" * n, "x" * (3 - n))
    assert (typed["winning"]["c0"], typed["winning"]["c12"]) == (255, "😀")


@pytest.mark.parametrize(
    ("at_one", "at_two", "query", "expected"),
    [
        (*["UPDATE t SET u = u + 100 WHERE id = 1"] * 2, "SELECT MAX(u) FROM t", [101]),
        ("INSERT INTO child VALUES (1, 1)", "DELETE FROM t", "SELECT id FROM child", []),
        (
            "UPDATE t SET v = 'new' WHERE id = 1",
            "DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (9, 'again', 1)",
            "SELECT v FROM t WHERE u = 1",
            ["again"],
        ),
        ("TRUNCATE child", "INSERT INTO child VALUES (1, 1)", "SELECT id FROM child", [1]),
    ],
    ids=["counter", "foreign-key", "recreated", "truncate"],
)
def test_resolving_at_each_stopped_site_converges(sites, at_one, at_two, query, expected):
    def resolve():
        stopped = list(filter(is_stopped, sites))
        for site in stopped:
            command(site, "link", "resolve", "--keep", "site2")
        return stopped or [run(site, query) for site in sites]

    conflict(sites, at_one, at_two)
    wait_for(resolve, [expected] * 3)
    wait_until_settled(sites)


UNIQUE_VALUES = {
    "reused": (
        "UPDATE t SET v = 'new' WHERE id = 1",
        "DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (9, 'again', 1)",
    ),
    "claimed": ("UPDATE t SET u = 50 WHERE id = 1", "UPDATE t SET u = 50 WHERE id = 2"),
    "passed-on": (
        "UPDATE t SET v = 'new' WHERE id = 1",
        "UPDATE t SET u = 50 WHERE id = 1; UPDATE t SET u = 1 WHERE id = 2",
    ),
}


def contents(site):
    return run(site, "SELECT CONCAT_WS(' ', id, v, u) FROM t ORDER BY id")


@pytest.mark.parametrize("keep", [1, 2])
@pytest.mark.parametrize("at", ["site2", "elsewhere"])
@pytest.mark.parametrize("case", UNIQUE_VALUES)
def test_unique_value_goes_to_the_chosen_site(sites, case, at, keep):
    written = conflict(sites, *UNIQUE_VALUES[case])
    candidates = [sites[1]] if at == "site2" else [sites[0], sites[2]]
    wait_for(lambda: any(map(is_stopped, candidates)), expected=True)
    command(next(filter(is_stopped, candidates)), "link", "resolve", "--keep", f"site{keep}")
    wait_until_settled(sites)
    assert contents(sites[2]) == written[keep - 1]


def test_outdated_write_of_the_chosen_site_does_not_come_back(sites):
    verify(sites[0])
    run(sites[2], "UPDATE t SET v = 'outdated' WHERE id < 3")
    at_both = "UPDATE t SET v = 'same' WHERE id = 1; DELETE FROM t WHERE id = 2"
    expected, _ = conflict(sites, at_both, at_both)
    command(sites[1], "link", "resolve", "--keep", "site3")
    wait_until_settled(sites)
    assert contents(sites[2]) == expected


@pytest.mark.parametrize(("keep", "expected"), [(1, ["A", "E", "x"]), (2, ["a ", "é", "x"])])
def test_spellings_of_one_key_are_one_row(sites, keep, expected):
    columns = "k VARCHAR(300), b BLOB, u UUID DEFAULT (REPEAT(1, 32)), PRIMARY KEY (k, b(1), u)"
    run(sites[0], f"CREATE OR REPLACE TABLE named({columns})")
    insert = "INSERT INTO named(k, b) VALUES"
    at_one = f"{insert} ('A', 11), ('e', 11), ('x', 11); UPDATE named SET k = 'E' WHERE k = 'e'"
    conflict(sites, at_one, f"{insert} ('a ', 12), ('é', 12)")
    command(sites[1], "link", "resolve", "--keep", f"site{keep}")
    wait_until_settled(sites)
    assert run(sites[2], "SELECT k FROM named ORDER BY k") == expected


class Killed(BaseException):
    pass


def resolve_until(site, last, count):
    """Like a killed process, it sends nothing after the `count`th statement containing `last`."""
    send = pymysql.Connection._execute_command  # noqa: SLF001 - every statement passes here.

    def send_unless_killed(connection, kind, statement):
        nonlocal count
        if not count:
            raise Killed
        count -= last in str(statement).replace("AUTOCOMMIT", "")
        send(connection, kind, statement)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pymysql.Connection, "_execute_command", send_unless_killed)
        with pytest.raises(Killed):
            command(site, "link", "resolve", "--keep", "site2")


@pytest.mark.parametrize(
    ("last", "count"),
    [
        ("IDEMPOTENT", 1),
        ("gtid_strict_mode = OFF", 1),
        ("INTO primacy_site.resolved", 1),
        *(("COMMIT", count) for count in (1, 2, 4)),
        ("INTO primacy_site.repairs", 1),
    ],
)
def test_interrupted_resolve_can_be_repeated(sites, last, count):
    at_one, at_two = UNIQUE_VALUES["reused"]
    _, expected = conflict(sites, f"INSERT INTO child VALUES (1, 1); {at_one}", at_two)
    resolve_until(sites[1], last, count)
    command(sites[1], "link", "resolve", "--keep", "site2")
    wait_until_settled(sites)
    assert (contents(sites[0]), run(sites[0], "SELECT id FROM child")) == (expected, [])
    assert run(sites[1], "SELECT @@gtid_strict_mode AND @@slave_exec_mode = 'STRICT'") == [1]


@pytest.mark.parametrize("seed", range(6))
def test_random_writes_at_three_sites_converge(sites, seed):
    def resolve():
        for site in filter(is_stopped, sites):
            command(site, "link", "resolve", "--keep", f"site{random.randint(1, 3)}")
        return len({tuple(contents(site)) for site in sites}), any(map(is_stopped, sites))

    random = Random(seed)
    verify(sites[0])
    for site in sites[1:]:
        command(site, "link", "pause")
    for step in range(40):
        key, unique = random.randint(1, 10), random.randint(1, 10)
        statements = [
            f"UPDATE t SET v = {step} WHERE id IN ({key}, {key + 1})",
            f"DELETE FROM t WHERE id = {key}",
            f"INSERT IGNORE INTO t VALUES ({key}, {step}, {unique})",
            f"UPDATE IGNORE t SET u = {unique} WHERE id = {key}",
        ]
        run(random.choice(sites), random.choice(statements))
    for site in sites[1:]:
        command(site, "link", "resume")
    wait_for(resolve, (1, False))
    wait_until_settled(sites)


def test_writes_in_turn_are_no_conflict(sites):
    before = command(sites[0], "conflicts", "list")["total"]
    for site in sites:
        verify(site)
        run(site, "UPDATE `é %s` SET v = CONCAT(v, 'x'), c16 = REPEAT(v, 2000000)")
        script(site, "UPDATE heap SET v = v + 1; UPDATE t SET id = id + 100, u = u + 100")
        run(site, "REPLACE INTO t SELECT id, 'replaced', u FROM t")
    verify(sites[0])
    # Checks run in order, so all of the above has been checked once this conflict is found.
    conflict(sites, *(f"UPDATE t SET v = {n} WHERE id = 301" for n in (1, 2)))
    command(sites[1], "link", "resolve", "--keep", "site1")
    wait_until_settled(sites)
    wait_for(lambda: command(sites[0], "conflicts", "list")["total"], before + 1)


def test_rows_without_a_key_are_not_overwritten(sites):
    """It leaves the sites stopped, so it comes last."""
    conflict(sites, "UPDATE heap SET v = 1", "UPDATE heap SET v = 2")
    command(sites[1], "link", "resolve", "--keep", "site1", code=1)
    assert run(sites[1], "SELECT v FROM heap") == [2]
