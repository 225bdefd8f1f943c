"""The agent's task that applies users, tokens and certificate requests on its node.

Users and tokens are copied from the store into files, so that they work without a majority. If a
file has a higher version than the store, it is copied back instead.
"""

import asyncio
import contextlib
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.coordination.api import Store, Txn, unchanged
from primacy.engines.sqlite.privileges import account_for
from primacy.engines.sqlite.users import CHANGES_FILE, OUTDATED_FILE, UserChanges, read_changes
from primacy.errors import PrimacyError
from primacy.model import NodeId, Revision
from primacy.runtime.files import replace_file
from primacy.security.records import (
    PREFIX,
    REPORTS_PREFIX,
    REQUESTS_PREFIX,
    TOKENS_KEY,
    USERS_KEY,
    CertificateRequest,
    NodeReport,
    Records,
)
from primacy.security.tokens import FILE_NAME, Tokens, read_tokens
from primacy.telemetry import Event, Sink
lazy from primacy.security.node_certificates import NodeCertificates

RETRY_S = 0.5
REFRESH_S = 30.0
"""How soon a certificate that was replaced by hand is reported."""


class NodeSync:
    """Follows the records of `security.records` and reports what it has applied."""

    def __init__(
        self, config: Config, node: NodeId, store: Store, clock: Clock, events: Sink
    ) -> None:
        self._config = config
        self._node = node
        self._clock = clock
        self._events = events
        self._records = Records(store, config.base_secret(), clock)
        self._error = ""
        self._certificates = None
        if (tls := config.network(node).tls) is not None:
            self._certificates = NodeCertificates(
                tls, config.state_dir(node), is_builtin=config.engine.is_builtin
            )

    async def run(self) -> None:
        while True:
            if self._certificates is not None:  # Without a valid one, the store does not answer.
                await asyncio.to_thread(self._certificates.advance)
            try:
                # Read the store's revision first, so that the watch misses no later change.
                revision = (await self._records.store.range(USERS_KEY)).revision
                is_done = await self._apply()
                await self._wait_for_change(revision, REFRESH_S if is_done else RETRY_S)
            except (PrimacyError, OSError, msgspec.DecodeError) as error:
                if str(error) != self._error:
                    self._error = str(error)
                    self._events(Event("security-not-applied", {"reason": self._error}))
                await self._clock.sleep(RETRY_S)

    async def _wait_for_change(self, after: Revision, within_s: float) -> None:
        watch = self._records.store.watch(PREFIX, is_prefix=True, from_revision=Revision(after + 1))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s), watch as batches:
                async for batch in batches:
                    if batch.changes:
                        return

    async def _apply(self) -> bool:
        """Apply the store's records, and publish this node's report if it has changed.

        Return False while a certificate request waits for the database server to load its files.
        """
        records = self._records
        key = REPORTS_PREFIX + self._node
        request = None
        report = NodeReport(
            users_version=await self._apply_users(), tokens_version=await self._apply_tokens()
        )
        if self._certificates is not None:
            request, _ = await records.get(REQUESTS_PREFIX + self._node, CertificateRequest)
            report = await asyncio.to_thread(self._certificates.apply, request, report)
        if report != ((await records.get(key, NodeReport))[0] or NodeReport()):
            await records.store.txn(Txn(then=(records.put(key, report),)))
        return request is None or request.ident == report.request

    async def _apply_users(self) -> int:
        """Bring the file and the store in line, and return the version that the store had."""
        records = self._records
        path = self._config.state_dir(self._node) / CHANGES_FILE
        stored, mod = await records.get(USERS_KEY, UserChanges)
        stored = stored or UserChanges()
        try:
            local = await asyncio.to_thread(read_changes, path)
        except msgspec.DecodeError, UnicodeError:
            local = None
        if local and local.version > stored.version:  # The store was rebuilt, or lost the record.
            put = records.put(USERS_KEY, local)
            await records.store.txn(Txn((unchanged(USERS_KEY, mod),), (put,)))
        elif local != stored:
            await asyncio.to_thread(self._write_users, path, stored)
        # This file exists from the agent's start until the users have been read from the store.
        outdated = self._config.state_dir(self._node) / OUTDATED_FILE
        await asyncio.to_thread(outdated.unlink, missing_ok=True)
        return stored.version

    async def _apply_tokens(self) -> int:
        """Like `_apply_users`, for the HTTP API's tokens."""
        records = self._records
        path = self._config.state_dir(self._node) / FILE_NAME
        stored, mod = await records.get(TOKENS_KEY, Tokens)
        stored = stored or Tokens()
        try:
            local = await asyncio.to_thread(read_tokens, path)
        except FileNotFoundError, msgspec.DecodeError:
            local = None
        if local is not None and local.version > stored.version:  # As for the users.
            put = records.put(TOKENS_KEY, local)
            await records.store.txn(Txn((unchanged(TOKENS_KEY, mod),), (put,)))
        elif local != stored:
            await asyncio.to_thread(replace_file, path, [msgspec.json.encode(stored)])
        return stored.version

    def _write_users(self, path: Path, changes: UserChanges) -> None:
        account = account_for(self._config.sqlite.user, self._config.state_dir(self._node))
        path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(path, [msgspec.json.encode(changes)], owner=account.owner if account else None)
