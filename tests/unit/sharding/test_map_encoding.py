"""Shard maps of many tables: their stored form, their limits and the cost of recording them."""

import base64
import json
import random
import time
import zlib
from contextlib import closing

import apsw
import msgspec
import pytest
from msgspec.structs import replace

from primacy.coordination.embedded.access import Grants
from primacy.errors import Corrupt, Rejected
from primacy.runtime.features import LEVEL_KEY
from primacy.sharding.map import encoding
from primacy.sharding.map.encoding import check_room, decode_map, encode_map
from primacy.sharding.map.model import Column, Shard, ShardMap, Table
from primacy.sharding.map.tables import with_schema, with_table
from primacy.sharding.query.catalog import load_catalog
from primacy.sharding.query.ddl.validation import check_result

EMPTY = ShardMap(id="1", engine="sqlite", shards={"s1": Shard(name="s1", url="")})
TYPES = ("bigint", "text", "timestamp with time zone", "character varying(255)", "numeric(10,2)")


def tables(count, columns=10):
    """Names are drawn from 1,000 words, so that they compress as those of a real schema do."""
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlucmfp", k=rng.randint(4, 9))) for _ in range(1000)]
    return [
        Table(
            name=f"{rng.choice(words)}_{number}",
            columns=tuple(
                Column(rng.choice(words), rng.choice(TYPES), is_nullable=rng.random() < 0.5)
                for _ in range(columns)
            ),
            primary_key=("id",),
        )
        for number in range(count)
    ]


def test_a_small_map_is_stored_as_earlier_releases_store_it():
    small = with_schema(EMPTY, tables(100))
    assert encode_map(small) == msgspec.json.encode(small)
    assert decode_map(encode_map(small)) == small


def test_a_large_map_is_compressed_and_names_its_format_to_earlier_releases():
    large = with_schema(EMPTY, tables(2500, columns=20))
    value = encode_map(large)
    assert decode_map(value) == large
    assert msgspec.json.decode(value, type=ShardMap).format == 2


def test_a_map_that_is_too_large_is_refused():
    with pytest.raises(Rejected, match="500,000 bytes after compression"):
        encode_map(with_schema(EMPTY, tables(5000, columns=30)))
    uniform = Table(name="t", columns=(Column("c", "text", default="x" * 16_000_000),))
    with pytest.raises(Rejected, match="16,000,000 bytes"):
        encode_map(with_table(EMPTY, uniform))


def test_a_schema_leaves_room_for_shards_and_may_always_shrink():
    schema = tables(2800, columns=20)
    full, smaller = with_schema(EMPTY, schema), with_schema(EMPTY, schema[1:])
    with pytest.raises(Rejected, match="450,000 bytes after compression"):
        check_room(smaller, full)
    check_room(full, smaller)
    shards = {f"s{n}": Shard(name=f"s{n}", url=f"primacy://host{n}/db") for n in range(256)}
    assert decode_map(encode_map(replace(full, shards=shards))).shards == shards


def test_a_schema_change_that_outgrows_the_map_is_refused_before_it_commits(monkeypatch):
    with closing(apsw.Connection(":memory:")) as db:

        def fetch(sql, parameters=()):
            return list(db.execute(sql, parameters))

        before = load_catalog("sqlite", fetch)
        db.execute(sql := "CREATE TABLE t (a, b, c)")
        after = load_catalog("sqlite", fetch)
        assert check_result(EMPTY, sql, before, after, fetch) == []
        monkeypatch.setattr(encoding, "MAP_BYTES_MAX", len(encode_map(EMPTY)))
        with pytest.raises(Rejected, match="the shard map would exceed"):
            check_result(EMPTY, sql, before, after, fetch)


@pytest.mark.parametrize("seed", range(20))
def test_damaged_compressed_data_is_reported(seed):
    rng = random.Random(seed)
    data = bytearray(zlib.compress(msgspec.json.encode(with_schema(EMPTY, tables(5)))))
    if seed == 0:
        data = zlib.compress(bytes(17_000_000))
    elif seed % 2:
        del data[rng.randrange(len(data)) :]
    else:
        data[rng.randrange(len(data))] ^= 0xFF
    fields = {"format": 2, "id": "1", "engine": "sqlite"}
    with pytest.raises(Corrupt, match="the shard map cannot be read"):
        decode_map(json.dumps(fields | {"compressed": base64.b64encode(data).decode()}).encode())


def test_a_later_format_asks_for_an_upgrade():
    with pytest.raises(Rejected, match="format 3"):
        decode_map(msgspec.json.encode(replace(EMPTY, format=3)))


def test_a_user_may_read_the_feature_level_but_nothing_around_it():
    grants = Grants(write=("sharding/",))
    assert grants.permits(LEVEL_KEY, is_prefix=False, is_write=False)
    assert not grants.permits(LEVEL_KEY, is_prefix=True, is_write=False)
    assert not grants.permits(LEVEL_KEY, is_prefix=False, is_write=True)


def test_recording_a_schema_takes_time_in_proportion_to_its_tables():
    def cpu_s(schema):
        began_s = time.thread_time()
        assert len(with_schema(with_schema(EMPTY, schema), schema).tables) == len(schema)
        return time.thread_time() - began_s

    small, large = tables(250, columns=1), tables(5000, columns=1)
    # Quadratic growth would give a factor of 400.
    assert min(map(cpu_s, [large] * 3)) < 120 * min(map(cpu_s, [small] * 3))


def test_sqlite_replaces_a_table_whose_name_differs_only_in_case():
    changed = with_table(with_table(EMPTY, Table(name="Items")), Table(name="ITEMS"))
    assert list(changed.tables) == ["ITEMS"]
    assert changed.table("items") == Table(name="ITEMS")
