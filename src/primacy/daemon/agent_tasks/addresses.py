"""Resolves the host names of the nodes and the store in advance, and keeps the result in a file.

The file is in the node's state directory, and maps each name to its addresses. `primacy.net.names`
explains how other processes use it.
"""

import asyncio
from contextlib import suppress

import msgspec

from primacy.net.names import FILE_NAME
from primacy.net.threads import refresh
from primacy.node.components import Components
from primacy.node.store.access import hosts_of
from primacy.runtime.files import replace_file

REFRESH_S = 5.0


async def keep_addresses(parts: Components) -> None:
    """Run until cancelled. A cluster without host names gets no file."""
    path = parts.config.state_dir(parts.node) / FILE_NAME
    saved_addresses: dict[str, tuple[str, ...]] = {}
    while True:
        lookups = await refresh(hosts_of(parts.config))
        addresses = {each.host: each.addresses for each in lookups if not each.is_literal}
        if addresses != saved_addresses:
            with suppress(OSError):  # A full or failing disk is reported elsewhere.
                await asyncio.to_thread(
                    replace_file, path, [msgspec.json.encode(addresses)], mode=0o644
                )
                saved_addresses = addresses
        await parts.clock.sleep(REFRESH_S)
