"""New clusters size their caches from the memory of the host or container."""

from functools import partial
from pathlib import Path

import pytest

from primacy.config import parse
from primacy.config.changes import changes, needs_server_restart
from primacy.node.adapters import cache_sizes
from primacy.runtime.memory_limit import memory_bytes


def configured(hosts="xyz", cache_size="automatic", **mariadb):
    tree = {
        "cluster": {"name": "shop", "engine": "mariadb", "cache_size": cache_size},
        "mariadb": mariadb,
        "nodes": {name: {"host": host} for name, host in zip("abc", hosts, strict=True)},
    }
    return parse(tree, Path())[0]


@pytest.mark.parametrize(
    ("memory_mb", "hosts", "shared", "effective", "pool"),
    [(8192, "xyz", 1920, 5760, 3840), (8192, "xxz", 896, 2688, 1792), (400, "xyz", 128, 128, 128)],
)
def test_caches_get_a_share_of_memory(monkeypatch, memory_mb, hosts, shared, effective, pool):
    monkeypatch.setattr(cache_sizes, "memory_bytes", lambda **_: memory_mb << 20)
    config = configured(hosts)
    expected = {"shared_buffers": f"{shared}MB", "effective_cache_size": f"{effective}MB"}
    assert cache_sizes.postgresql_caches(config, "a") == expected
    assert cache_sizes.buffer_pool_mb(config, "a", config.mariadb) == pool


def test_existing_clusters_and_stated_sizes_are_kept():
    existing = configured(cache_size="default")
    assert cache_sizes.postgresql_caches(existing, "a") == {}
    for config in (existing, configured(innodb_buffer_pool_mb=128)):
        assert cache_sizes.buffer_pool_mb(config, "a", config.mariadb) == 128
        assert needs_server_restart(changes(configured(), config))


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/", {"memory.max": "4096"}),
        ("0::/pod/node", {"pod/memory.max": "4096", "pod/node/memory.max": "max"}),
        ("4:memory:/docker/1f\n0::/", {"memory/memory.limit_in_bytes": "4096"}),
    ],
)
def test_limit_of_a_control_group_counts(tmp_path, groups, files):
    assert memory_bytes(tmp_path) > 4096
    imitate_groups(tmp_path, groups, files)
    assert memory_bytes(tmp_path) == 4096


@pytest.mark.parametrize("hosts", ["xyz", "xxz"])
def test_limit_of_the_databases_unit_counts(tmp_path, monkeypatch, hosts):
    config = configured(hosts)
    unit = f"system.slice/primacy-{config.cluster.name}-a"
    imitate_groups(tmp_path, f"0::/{unit}.service", {f"{unit}-guard.service/memory.max": 1 << 30})
    monkeypatch.setattr(cache_sizes, "memory_bytes", partial(memory_bytes, tmp_path))
    assert cache_sizes.buffer_pool_mb(config, "a", config.mariadb) == 256


def imitate_groups(root, groups, files):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": groups}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
