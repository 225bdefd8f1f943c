"""The sizes of a server's caches under `cluster.cache_size = "automatic"`."""

from primacy.config import Config, is_loopback
from primacy.config.mariadb import BinlogServer
from primacy.model import NodeId
from primacy.node.unit_names import guard_unit_name
from primacy.runtime.memory_limit import memory_bytes

RESERVED_MB = 512
"""For the operating system and primacy's own processes."""
STEP_MB = 128
"""The default cache size of PostgreSQL, MariaDB and MySQL, and the unit in which InnoDB allocates
its buffer pool."""
SHARED_BUFFERS_SHARE = 0.25
EFFECTIVE_CACHE_SHARE = 0.75
BUFFER_POOL_SHARE = 0.5
"""It leaves room for sessions, and for the second server that a copy or a restore runs."""


def postgresql_caches(config: Config, node: NodeId) -> dict[str, str]:
    """Return defaults, which `[postgresql.settings]` overrides."""
    if config.cluster.cache_size != "automatic":
        return {}
    return {
        "shared_buffers": f"{_share_mb(config, node, SHARED_BUFFERS_SHARE)}MB",
        "effective_cache_size": f"{_share_mb(config, node, EFFECTIVE_CACHE_SHARE)}MB",
    }


def buffer_pool_mb(config: Config, node: NodeId, section: BinlogServer) -> int:
    is_set = "innodb_buffer_pool_mb" in section.model_fields_set
    if is_set or config.cluster.cache_size != "automatic":
        return section.innodb_buffer_pool_mb
    return _share_mb(config, node, BUFFER_POOL_SHARE)


def _share_mb(config: Config, node: NodeId, share: float) -> int:
    """Return this share of the memory that the node can use, in whole steps.

    The data nodes on one host divide its memory. Under systemd, each also has the limit of the unit
    in which its database runs.
    """
    own_host = config.node(node).host
    hosts = [config.node(each).host for each in config.data_nodes]
    nodes_on_host = sum(map(is_loopback, hosts)) if is_loopback(own_host) else hosts.count(own_host)
    unit_bytes = memory_bytes(sibling=guard_unit_name(config.cluster.name, node))
    usable_mb = (min(memory_bytes() // max(1, nodes_on_host), unit_bytes) >> 20) - RESERVED_MB
    return max(1, int(share * usable_mb) // STEP_MB) * STEP_MB
