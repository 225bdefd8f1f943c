"""Keeps each PostgreSQL shard's CA certificates in the store, for gateways that lack the file.

A running gateway can then use a new shard before anyone has copied a file to its host.
"""

import re
from pathlib import Path
from urllib.parse import parse_qs

from primacy.coordination.api import Put, Store, Txn
from primacy.sharding.map.model import Shard
from primacy.sharding.map.storage import PREFIX

AUTHORITIES_PREFIX = f"{PREFIX}authorities/"
AUTHORITY_BYTES_MAX = 100_000
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\w+/=\s]*-----END CERTIFICATE-----\s*")


def authority_file(url: str) -> str:
    """Return the path of the CA file in a shard's URL, or "" if it names none."""
    return parse_qs(url.partition("?")[2]).get("sslrootcert", [""])[0]


def _certificates_of(shard: Shard) -> bytes:
    """Read the certificates from the shard's CA file, without any keys that it also holds.

    The result is empty if the file is missing or the certificates exceed `AUTHORITY_BYTES_MAX`.
    """
    path = Path(authority_file(shard.url))
    text = path.read_bytes() if path.is_file() else b""
    certificates = b"".join(_CERTIFICATE.findall(text))
    return certificates if len(certificates) <= AUTHORITY_BYTES_MAX else b""


async def store_authority(store: Store, shard: Shard) -> None:
    if certificates := _certificates_of(shard):
        await store.txn(Txn(then=(Put(AUTHORITIES_PREFIX + shard.name, certificates),)))


async def read_authority(store: Store, shard: str) -> bytes:
    items = (await store.range(AUTHORITIES_PREFIX + shard)).items
    return items[0].value if items else b""
