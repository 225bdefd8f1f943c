"""Looks up the hosts of the nodes and the store in advance, and keeps their addresses in a file.

`primacy.net.names` explains who reads it.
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
    written: dict[str, tuple[str, ...]] = {}
    while True:
        found = await refresh(hosts_of(parts.config))
        kept = {each.host: each.addresses for each in found if not each.is_literal}
        if kept != written:
            with suppress(OSError):  # A full or failing disk is reported elsewhere.
                await asyncio.to_thread(replace_file, path, [msgspec.json.encode(kept)], mode=0o644)
                written = kept
        await parts.clock.sleep(REFRESH_S)
