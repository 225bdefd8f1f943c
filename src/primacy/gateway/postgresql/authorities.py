"""Gives the gateway a shard's CA file from the store, if its host lacks that file."""

import os

from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.map.authorities import authority_file, read_authority
from primacy.sharding.map.model import Shard


class Authorities:
    """The files are kept in memory, where nothing can remove or replace them. Needs Linux."""

    def __init__(self, maps: MapWatcher) -> None:
        self._maps = maps
        self._paths: dict[Shard, str] = {}
        """Each `primacy shard add` seals the password anew, and so gets an entry of its own."""

    def find(self, shard: Shard) -> str:
        """For `ShardedUrl.find_authority`. Threads that race may each create a file."""
        path = authority_file(shard.url)
        if path in ("", "system") or os.access(path, os.R_OK) or not hasattr(os, "memfd_create"):
            return ""
        if shard not in self._paths:
            text = self._maps.with_store(lambda store: read_authority(store, shard.name))
            self._paths[shard] = _file_with(text) if text else ""
        return self._paths[shard]


def _file_with(content: bytes) -> str:
    descriptor = os.memfd_create("authority")
    with open(descriptor, "wb", closefd=False) as file:
        file.write(content)
    return f"/proc/{os.getpid()}/fd/{descriptor}"
