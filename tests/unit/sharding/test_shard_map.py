"""Keys, ranges, URLs and plans, without servers."""

import random
from collections import Counter
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest
from msgspec.structs import replace

from primacy.errors import Rejected
from primacy.sharding.map.keys import InvalidKey, key_type
from primacy.sharding.map.model import Column, Shard, ShardMap, Table
from primacy.sharding.map.ranges import Span, assign, coalesce, even_keyspace
from primacy.sharding.map.tables import with_schema, with_table
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.planner import Planner, Sample

KEYS = range(3000)


def map_of(scheme, used, shards="abc", pending=()):
    empty = ShardMap(
        id="1",
        engine="postgresql",
        shards={name: Shard(name=name, url="") for name in shards},
        keyspaces={"k": replace(even_keyspace(used), pending=pending)},
    )
    declared = with_table(empty, Table(name="t", scheme=scheme, key="ID", keyspace="k"))
    return with_schema(declared, [Table(name="t", columns=(Column("id", "bigint"),))])


def after(current, command, *arguments):
    samples = [Sample(current.tables["t"].position(key), 1, str(key)) for key in KEYS]
    planner = Planner(current, lambda _: samples)
    getattr(planner, command)(*arguments)
    for move in planner.moves:
        current = move.apply(current)
    return current


def owners(current):
    return [current.shard_for(current.tables["t"], key) for key in KEYS]


@pytest.mark.parametrize(
    ("column", "values"),
    [
        (("postgresql", "bigint", ""), [42, "42", " +042 ", 42.0, Decimal("42.00")]),
        (("postgresql", "numeric(9,2)", ""), [0.1, "0.10", Decimal("1e-1")]),
        (("postgresql", "uuid", ""), [UUID(int=10), "0" * 31 + "A"]),
        (("postgresql", "date", ""), [date(2026, 1, 2), "2026-01-02", "2026-01-02T00:00"]),
        (
            ("postgresql", "timestamp with time zone", ""),
            [datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02 02:00:00+02"],
        ),
        (("postgresql", "citext", "default"), ["Émile", "éMILE"]),
        (("sqlite", "INTEGER", "BINARY"), [42, "42", 42.0, "4.2e1"]),
        (("sqlite", "TEXT", "BINARY"), [42, "42"]),
        (("sqlite", "TEXT", "NOCASE"), ["Acme", "ACME"]),
        (("mariadb", "varchar(9)", "utf8mb4_general_ci"), ["Größe", "GROSE  "]),
        (("mysql", "varchar(9)", "utf8mb4_0900_ai_ci"), ["Größe", "grosse"]),
        (("mysql", "binary(3)", ""), [b"a", b"a\0\0"]),
    ],
)
def test_equal_keys_encode_alike(column, values):
    assert len(set(map(key_type(*column).encode, values))) == 1


@pytest.mark.parametrize("value", [None, 1.5, "x", "1_0", float("nan"), "1e99999", "1" * 5000, []])
def test_a_key_that_the_column_would_not_store_is_refused(value):
    current = map_of("hash", "abc")
    with pytest.raises(InvalidKey):
        current.shard_for(current.tables["t"], value)
    assert current.shards_equal(current.tables["t"], value) == ("a", "b", "c")


@pytest.mark.parametrize(
    "column",
    [
        ("postgresql", "real", ""),
        ("postgresql", "text", "caseless"),
        ("mysql", "char(2)", "latin1_swedish_ci"),
    ],
)
def test_a_column_with_unknown_equality_is_refused(column):
    with pytest.raises(Rejected, match="shard key"):
        key_type(*column)


def test_numbers_keep_their_order():
    rng = random.Random(1)
    values = [Decimal(rng.randint(-999, 999)).scaleb(rng.randint(-4, 4)) for _ in range(2000)]
    values += range(-120, 120)
    assert sorted(values, key=key_type("postgresql", "numeric", "").encode) == sorted(values)


def test_positions_never_change():
    assert (
        map_of("hash", "a").tables["t"].position(42)
        == bytes.fromhex("6e13704964b30f96") + b"3500042"
    )


def test_bounds_declared_before_the_table_prune_intervals():
    current = map_of("range", "a", pending=(("100", "c"), ("20", "b")))
    current = msgspec.json.decode(msgspec.json.encode(current), type=ShardMap)
    table = current.tables["t"]
    assert current.shards_between(table, None, 19) == ("a",)
    assert current.shards_between(table, 20, 100) == ("b", "c")
    assert current.shards_between(table, 20, 100, excludes_high=True) == ("b",)


def test_assigning_a_span_changes_only_its_positions():
    rng, keyspace, expected = random.Random(2), even_keyspace("a"), ["a"] * 40
    for _ in range(200):
        (start, end), shard = sorted(rng.sample(range(40), 2)), rng.choice("abc")
        keyspace = coalesce(assign(keyspace, Span(bytes([start]), bytes([end]), shard)))
        expected[start:end] = shard * (end - start)
        assert [keyspace.owner(bytes([n])) for n in range(40)] == expected


@pytest.mark.parametrize(("scheme", "used"), [("hash", "ab"), ("range", "a")])
def test_rebalance_evens_out_rows_and_fills_only_unused_shards(scheme, used):
    before = map_of(scheme, used)
    balanced = after(before, "rebalance")
    assert all(950 < count < 1050 for count in Counter(owners(balanced)).values())
    assert all(
        a == b or b not in used for a, b in zip(owners(before), owners(balanced), strict=True)
    )
    assert after(balanced, "rebalance") == balanced


def test_merge_undoes_a_split():
    before = map_of("range", "a")
    halves = after(before, "split", "a", None)
    assert owners(halves) == ["a"] * 1500 + ["b"] * 1500
    assert after(halves, "merge", "b", "a") == before


@pytest.mark.parametrize("used", ["ab", "abc"])
def test_an_isolated_tenant_stays_alone(used):
    isolated = after(map_of("tenant", used), "isolate", "7", None)
    assert after(isolated, "isolate", "7", None) == isolated
    found = owners(after(isolated, "rebalance"))
    assert found.count(found[7]) == 1


def test_the_map_holds_passwords_only_encrypted():
    url = ShardedUrl("postgresql", "etcd://u:p@127.0.0.1/x?tls_ca=/a%20b&tls=true", secret="key")
    assert ShardedUrl.parse(url.render()) == url
    address = "postgresql://app:hunter%402@127.0.0.1:1/app?sslmode=require"
    shard = url.new_shard("a", address)
    assert "hunter" not in repr(shard)
    assert url.shard_url(shard) == address
    assert "//bob:own@" in ShardedUrl(url.engine, url.store, "bob", "own").shard_url(shard)
    with pytest.raises(Rejected, match="does not decrypt"):
        url.shard_url(replace(shard, url="postgresql://app@127.0.0.2/app"))


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://postgres@/app",
        "postgresql://postgres@%2Frun%2Fpostgresql/app",
        "postgresql://postgres@127.0.0.1,/app",
        "postgresql://postgres@127.0.0.1/app?host=/run/postgresql",
        "postgresql://postgres@127.0.0.1/app?host=%40abstract",
        "postgresql://postgres@127.0.0.1/app?passfile=/etc/passwords",
        "postgresql://postgres@127.0.0.1/app?service=live",
        "primacy://127.0.0.1/db",
    ],
)
def test_the_map_names_no_socket_and_no_file_of_logins(address):
    url = ShardedUrl("postgresql", "", secret="key")
    shard = url.new_shard("a", "postgresql://app@[::1]:1,db-2.example:2/app?connect_timeout=4")
    with pytest.raises(Rejected):
        url.shard_url(replace(shard, url=address))
    with pytest.raises(Rejected):
        url.new_shard("a", address, "password")


def test_the_map_does_not_choose_the_user_of_a_client_that_has_its_own():
    shard = ShardedUrl("postgresql", "").new_shard("a", "postgresql://127.0.0.1/app?user=postgres")
    own = ShardedUrl("postgresql", "", "bob", "own")
    assert own.shard_url(shard) == "postgresql://bob:own@127.0.0.1/app"


def test_a_damaged_url_is_parsed_or_rejected():
    rng, refused = random.Random(3), []
    text = ShardedUrl("sqlite", "etcd://127.0.0.1", secret="hunter2").render()
    for _ in range(1000):
        at = rng.randrange(len(text))
        try:
            ShardedUrl.parse(text[:at] + rng.choice("@:/?&=% \0é") + text[at + 1 :])
        except Rejected as error:
            refused.append(str(error))
    assert refused
    assert "hunter" not in "".join(refused)


def test_the_map_holds_certificate_paths_that_work_in_any_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ca.crt").touch()
    url, address = ShardedUrl("postgresql", ""), "postgresql://127.0.0.1/app?sslrootcert="
    assert url.new_shard("a", f"{address}ca.crt").url == f"{address}{tmp_path}/ca.crt"
    assert url.new_shard("a", f"{address}system").url == f"{address}system"


def test_a_placed_key_is_moved_without_naming_its_table():
    current = map_of("region", "a", pending=(("7", "b"),))
    current.tables["u"] = replace(current.tables["t"], name="u", keyspace="other")
    current.keyspaces["other"] = even_keyspace("a")
    assert owners(after(current, "move", None, "c", "7", None))[7] == "c"
    with pytest.raises(Rejected, match="--table"):
        after(current, "move", None, "c", "8", None)


def test_a_placed_key_of_another_type_is_named_with_the_table():
    with pytest.raises(Rejected, match=r"'checking' is not a value of t\.id"):
        map_of("region", "a", pending=(("checking", "b"),))
