"""Opens the backend that a store URL names. Its client library is imported on first use."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from primacy.clock import Clock, SystemClock
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.prefixed import PrefixedStore
from primacy.coordination.url import EMBEDDED, StoreUrl, parse_url
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.tls import Tls


@asynccontextmanager
async def open_store(
    url: str | StoreUrl, *, clock: Clock | None = None
) -> AsyncIterator[DeclaredStore]:
    """Open the key-value store at `url`. All tasks of one event loop can share it."""
    url = parse_url(url) if isinstance(url, str) else url
    if url.scheme != EMBEDDED:
        raise Rejected(f"{url.scheme}:// is not a key-value store", hint="Use another store.")
    files = [url.options.get(each, "") for each in ("tls_ca", "tls_cert", "tls_key")]
    members = {NodeId(name): address for name, address in url.members.items()}
    tls = Tls(*files) if url.uses_tls else None
    async with StoreClient(members, clock or SystemClock(), random.Random(), tls=tls) as store:
        yield PrefixedStore(store, url.prefix) if url.path else store
