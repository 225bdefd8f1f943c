"""The permanent number of a node, from which its `server_id` is derived.

The store maps every node name that ever had a number to that number, so none is reused. Each node
also keeps its own number in a file, and needs the store only for its first start or after damage.

The nodes of a new cluster are numbered from 1 in name order. Version 0.1 did the same without
recording it, so an upgraded node recovers its number from its last option file, and nodes that
join later are numbered from 10, above anything that version could have assigned.
"""

import re
from contextlib import suppress

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.engines.mariadb.settings import SERVER_IDS_PER_NODE, MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.errors import OutcomeUnknown, Rejected, Unavailable
from primacy.model import Revision
from primacy.replication.records import PREFIX
from primacy.runtime.threads import to_its_end

NUMBERS_KEY = f"{PREFIX}node-numbers"
FIRST_FOR_JOINING = 10
NUMBER_MAX = (1 << 32) // SERVER_IDS_PER_NODE - 1


class NodeNumber:
    """Finds or allocates this node's number. Without a store, `settings.server_id` is used."""

    def __init__(self, settings: MariaDbSettings, store: Store | None) -> None:
        self._settings = settings
        self._store = store
        self._file = settings.layout.notes / "node-number"

    async def get(self, *, is_bootstrap: bool = False) -> int:
        """Return the number, which is durable on this node by then."""
        number = self._read()
        if number is None:
            number = await self._claim(None, is_bootstrap=is_bootstrap)
        if self._noted() != number:
            await to_its_end(replace_durably, self._file, b"%d\n" % number)
        return number

    async def register(self, clock: Clock) -> None:
        """Enter an existing number into a store that lacks it, as after an upgrade or a restore.

        Runs until the store has answered, so call it from a background task.
        """
        while (number := self._read()) is not None:
            with suppress(Unavailable, OutcomeUnknown):
                await self._claim(number, is_bootstrap=False)
                return
            await clock.sleep(1.0)

    def _read(self) -> int | None:
        """Return the number from this node's own file, or else from its last option file.

        Returns None if neither has one, or if they disagree, since a damaged one may hold a peer's.
        """
        noted, configured = self._noted(), self._configured()
        if not self._file.exists():
            return configured
        return noted if configured in (None, noted) else None

    def _noted(self) -> int | None:
        text = self._file.read_bytes().strip() if self._file.exists() else b""
        return int(text) if text.isdigit() else None

    def _configured(self) -> int | None:
        options = self._settings.layout.config_file
        text = options.read_bytes() if options.exists() else b""
        found = re.search(rb"^server_id +=\s*(\d+)", text, re.MULTILINE)
        return int(found[1]) // SERVER_IDS_PER_NODE if found else None

    async def _claim(self, own: int | None, *, is_bootstrap: bool) -> int:
        """Return this node's number in the store, after entering `own` or a new one if needed."""
        node, store = self._settings.node, self._store
        if store is None:
            return own or self._settings.server_id
        while True:
            items = (await store.range(NUMBERS_KEY)).items
            numbers = msgspec.json.decode(items[0].value if items else b"{}", type=dict[str, int])
            if node in numbers:
                return numbers[node]
            if is_bootstrap and not numbers:
                numbers = {name: at for at, name in enumerate(sorted(self._settings.peers), 1)}
            else:
                numbers[node] = own or max([FIRST_FOR_JOINING - 1, *numbers.values()]) + 1
            if numbers[node] > NUMBER_MAX:
                raise Rejected(
                    f"this cluster has used all {NUMBER_MAX} node numbers",
                    hint="Give the node the name of a node that was removed.",
                )
            compare = unchanged(NUMBERS_KEY, items[0].mod if items else Revision(0))
            put = Put(NUMBERS_KEY, msgspec.json.encode(numbers))
            await store.txn(Txn(compares=(compare,), then=(put,)))
