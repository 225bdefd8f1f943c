"""Has every node check a new configuration file on its own host, before the file is applied.

1. `config apply` calls `ask`, which puts the file's text into the store under a lease.
2. Each agent's `Checker` answers at once if no changed key can name a file or an address. Otherwise
   it reports that it has begun, and runs `daemon/config_checker.py` in a process of its own.
3. To show that all nodes reach the same backup archive, that process may write a small object
   there, its *marker*, and look for those of the other nodes. It removes the marker when it exits,
   so it stays until the request is gone.
"""

import asyncio
import secrets
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from primacy.backup.state import CREATED_KEY, OWNER_KEY
from primacy.clock import Clock
from primacy.cluster.control.requests import cluster_lease
from primacy.config import Problem
from primacy.config.changes import digest
from primacy.config.loader import environment
from primacy.coordination.api import KeyValue, Put, Store, Txn, unchanged
from primacy.coordination.records import read_prefix
from primacy.errors import PrimacyError
from primacy.model import NodeId, Revision
from primacy.operations.config_check.records import (
    ANSWERS_PREFIX,
    CHECK_WITHIN_S,
    REQUESTS_PREFIX,
    Answer,
    Request,
)
from primacy.replication.records import decoded, encoded
from primacy.runtime.spawn import SOURCES

PROGRAM = "primacy.daemon.config_checker"
"""The released name of `daemon/config_checker.py`; see `moved.py`."""
BEGIN_WITHIN_S = 6.0
"""A node that has not begun its check by then counts as unreachable."""
CLEAN_UP_WITHIN_S = 5.0
LEASE_S = BEGIN_WITHIN_S + CHECK_WITHIN_S + 9
"""The lease is never renewed, so it covers the longest wait in `ask`, with a margin."""
POLL_S = 0.1
RETRY_S = 1.0


async def new_request(store: Store, text: str) -> Request:
    """Return a request to check `text`, with what the store knows about the cluster's archive.

    That is the id by which the archive names its owner, and the URL at which it was created. Each
    is empty until the cluster has recorded it.
    """
    owner, url = [
        b"".join(item.value for item in (await store.range(key)).items).decode()
        for key in (OWNER_KEY, CREATED_KEY)
    ]
    return Request(id=secrets.token_hex(8), text=text, archive_owner=owner, archive_url=url)


async def ask(
    store: Store,
    members: Sequence[NodeId],
    text: str,
    clock: Clock,
    begin_within_s: float = BEGIN_WITHIN_S,
) -> list[Answer]:
    """Return the answers of the nodes that can be reached."""
    request = await new_request(store, text)
    lease = (await cluster_lease(store, LEASE_S)).lease
    try:
        await store.txn(Txn(then=(Put(REQUESTS_PREFIX + request.id, encoded(request), lease),)))
        began_s = clock.now_s()
        while True:
            answers = (await read_prefix(store, f"{ANSWERS_PREFIX}{request.id}/", Answer)).values()
            final_answers = [each for each in answers if each.is_done]
            waited_s = clock.now_s() - began_s
            # After the time to begin, wait only for the nodes that have begun.
            expected = answers if waited_s > begin_within_s else members
            if len(final_answers) >= len(expected) or waited_s > begin_within_s + CHECK_WITHIN_S:
                return final_answers
            await clock.sleep(POLL_S)
    finally:
        with suppress(PrimacyError):
            await store.revoke(lease)


class Checker:
    """Runs the checks of one node."""

    def __init__(
        self,
        path: Path,
        node: NodeId,
        store: Store,
        clock: Clock,
        needs_check: Callable[[str], bool],
    ) -> None:
        """`needs_check` says whether a text names other files or addresses than the node's file."""
        self._needs_check = needs_check
        self._path = path
        self._node = node
        self._store = store
        self._clock = clock
        self._passed_digest = ""
        """The digest of the last file that passed on request."""

    async def problems_of(self, text: str) -> Sequence[Problem]:
        """Check a published file, unless it passed on this node before it was published."""
        if digest(text) == self._passed_digest:
            return ()
        async with self._running_check(await new_request(self._store, text)) as answer:
            return answer.problems

    async def run(self) -> None:
        """Answer requests, one at a time."""
        answered_keys: set[str] = set()
        while True:
            try:
                requests = await self._store.range(REQUESTS_PREFIX, is_prefix=True)
                answered_keys &= {item.key for item in requests.items}
                for item in requests.items:
                    if item.key not in answered_keys:
                        await self._answer(item)
                        answered_keys.add(item.key)
                await self._changed(REQUESTS_PREFIX, requests.revision)
            except PrimacyError, msgspec.ValidationError:  # Other tasks report the store.
                await self._clock.sleep(RETRY_S)

    async def _answer(self, item: KeyValue) -> None:
        request = decoded(Request, item.value)

        async def publish(answer: Answer) -> bool:
            """Write the answer, and return False if the request has gone meanwhile."""
            put = Put(f"{ANSWERS_PREFIX}{request.id}/{self._node}", encoded(answer), item.lease)
            return (await self._store.txn(Txn((unchanged(item.key, item.mod),), (put,)))).is_success

        if not await asyncio.to_thread(self._needs_check, request.text):
            await publish(Answer(node=self._node))
        elif await publish(Answer(node=self._node, is_done=False)):
            async with self._running_check(request) as answer:
                self._passed_digest = "" if answer.problems else digest(request.text)
                if await publish(answer):  # The marker must stay until all nodes have looked.
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LEASE_S):
                            await self._changed(item.key, item.mod)

    async def _changed(self, prefix: str, after: Revision) -> None:
        """Wait until a key with this prefix changes after the given revision."""
        watch = self._store.watch(prefix, is_prefix=True, from_revision=Revision(after + 1))
        async with watch as batches:
            async for batch in batches:
                if batch.changes:
                    return

    @asynccontextmanager
    async def _running_check(self, request: Request) -> AsyncIterator[Answer]:
        """Run the check in a process that lasts as long as the block, and yield its answer."""
        variables = environment()
        variables["PYTHONPATH"] = f"{SOURCES}:{variables.get('PYTHONPATH', '')}".rstrip(":")
        argv = [sys.executable, "-P", "-m", PROGRAM, str(self._path), self._node]
        pipe = asyncio.subprocess.PIPE
        try:
            process = await asyncio.create_subprocess_exec(
                *argv, stdin=pipe, stdout=pipe, env=variables
            )
        except OSError as error:
            yield self._failure_answer(f"cannot be started: {error}")
            return
        try:
            yield await self._answer_of(process, request)
        finally:
            await _stop(process)

    async def _answer_of(self, process: asyncio.subprocess.Process, request: Request) -> Answer:
        try:
            if process.stdin is not None and process.stdout is not None:
                process.stdin.write(msgspec.json.encode(request) + b"\n")
                # Give up a little before the command does, so that it receives the reason.
                async with asyncio.timeout(CHECK_WITHIN_S - 5):
                    line = await process.stdout.readline()
                return msgspec.json.decode(line, type=Answer)
        except TimeoutError:
            return self._failure_answer("did not end in time; a mount or a server does not answer")
        except msgspec.DecodeError, ValueError, OSError:
            pass
        return self._failure_answer("crashed; see the agent's log")

    def _failure_answer(self, reason: str) -> Answer:
        return Answer(node=self._node, problems=(Problem("file", "", f"the check {reason}"),))


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Close the program's input, which makes it clean up and exit. Kill it if it does not."""
    if process.stdin is not None:
        process.stdin.close()
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(CLEAN_UP_WITHIN_S):
                await process.wait()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
