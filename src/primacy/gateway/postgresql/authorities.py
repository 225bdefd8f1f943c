"""Gives the gateway a shard's CA file from the store, if its host lacks that file."""

import os
import sys
import tempfile

from primacy.sharding.client.maps import MapWatcher
from primacy.sharding.map.authorities import authority_file, read_authority
from primacy.sharding.map.model import Shard


class Authorities:
    """Keeps such files without a name, so that nothing can replace them. It needs Linux."""

    def __init__(self, maps: MapWatcher) -> None:
        self._maps = maps
        self._paths: dict[Shard, str] = {}
        """By shard, the path of its file, or "" if the store has none.

        Repeating `primacy shard add` gives an unequal `Shard`, so a new certificate is then read.
        """

    def find(self, shard: Shard) -> str:
        """Return a path to use instead of the one in the shard's URL, or "" to keep that.

        Threads that race may each create a file.
        """
        path = authority_file(shard.url)
        if path in ("", "system") or os.access(path, os.R_OK) or sys.platform != "linux":
            return ""
        if shard not in self._paths:
            text = self._maps.with_store(lambda store: read_authority(store, shard.name))
            self._paths[shard] = _file_with(text) if text else ""
        return self._paths[shard]


def _file_with(content: bytes) -> str:
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("authority")
    else:  # Some builds of Python lack it, such as conda-forge's.
        with tempfile.TemporaryFile() as unnamed:
            descriptor = os.dup(unnamed.fileno())
    with open(descriptor, "wb", closefd=False) as file:
        file.write(content)
    return f"/proc/{os.getpid()}/fd/{descriptor}"
