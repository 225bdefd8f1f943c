"""ZooKeeper: locks as ephemeral sequential nodes with Curator's names, and a `Store` in one znode.

Each candidate has its own session, and its token is the zxid that created its node. A follower
reports session activity to the leader with a delay, so only two thirds of the timeout are trusted.
A lock's parent nodes are containers. The last contender deletes them, or else the server does.

Each contender creates a numbered node under the lock's path. The lowest number holds the lock, and
every other contender watches the node before its own.

A *container* is a node that the server deletes after its last child. A lock's *token* is its
fencing token. `_Session.get` returns a node's data and its statistics, in which `czxid` is the
creating transaction, or None if there is no such node.
"""

import asyncio
import logging
import posixpath
import random
import re
import threading
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import Any

from kazoo import exceptions
from kazoo.client import KazooClient
from kazoo.protocol.serialization import Create2
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

from primacy.clock import Clock
from primacy.coordination.backends.object_store import OBJECT_NAME, object_store
from primacy.coordination.cleanup import in_background
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import (
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    PathLockBackend,
)
from primacy.coordination.store_locks import ServiceStore
from primacy.coordination.url import StoreUrl
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.net.names import refreshed

REPLY_S = 10.0
CLOSE_S = 5.0
CONNECT_POLL_S = 0.02
STORE_TTL_S = 3.0
"""A silent server is abandoned after about this long. The store keeps nothing in its session."""
LISTED_NODES_MAX = 200_000
LISTED_AT_ONCE = 256
CONTAINER_MARK = b"primacy"
"""The data of the containers that primacy creates, which a client cannot otherwise recognise."""

_CONTENDER = re.compile(r"(lock-|__r?lock__)\d{10}$")
"""The end of a contender's name, such as `lock-0000000007` or kazoo's `__lock__0000000007`."""
_LOG = logging.getLogger(__name__)
_LOG.addHandler(logging.NullHandler())


@asynccontextmanager
async def open_store(url: StoreUrl, clock: Clock) -> AsyncIterator[DeclaredStore]:
    async with (
        aclosing(_Session(url, STORE_TTL_S, clock)) as session,
        object_store(_Znode(session, f"/{url.prefix}{OBJECT_NAME}"), url.scheme, clock) as store,
    ):
        yield ServiceStore(store, _Locks(url, session, clock))


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    async with aclosing(_Session(url, STORE_TTL_S, clock)) as session:
        yield _Locks(url, session, clock)


def _setter(event: asyncio.Event) -> Callable[..., None]:
    """Return a callback with which another thread can set `event`."""
    loop = asyncio.get_running_loop()

    def set_event(*_: object) -> None:
        with suppress(RuntimeError):  # The loop may have been closed.
            loop.call_soon_threadsafe(event.set)

    return set_event


class _CreateContainer(Create2):  # type: ignore[misc]  # kazoo has no annotations.
    """A request of ZooKeeper 3.5 that kazoo lacks."""

    type = 19  # ZooKeeper's operation code for createContainer.

    @classmethod
    def send(cls, client: Any, path: str) -> Any:
        result = client.handler.async_result()
        acl = client.default_acl or OPEN_ACL_UNSAFE
        # 4 is the creation mode of a container.
        client._call(cls(path, CONTAINER_MARK, acl, 4), result)  # noqa: SLF001 - no public way.
        return result


class _Session:
    """A kazoo client for asyncio. It connects on first use and replaces an expired session."""

    def __init__(self, url: StoreUrl, ttl_s: float, clock: Clock) -> None:
        self._url = url
        self._clock = clock
        self._client: Any = None
        self.ttl_s = ttl_s
        """Two thirds of the session timeout that the server granted."""

    def _start(self) -> Any:
        url = self._url
        password = self._url.secret("password")
        if url.uses_tls:
            url.ssl_context()  # Report unreadable files here, and not on kazoo's thread.
        client = KazooClient(
            ",".join(map(str, url.hosts)),
            timeout=1.5 * self.ttl_s,
            connection_retry={"max_tries": -1, "max_delay": 0.5},
            auth_data=[("digest", f"{url.user}:{password}")] if url.user else None,
            default_acl=[make_digest_acl(url.user, password, all=True)] if url.user else None,
            use_ssl=url.uses_tls,
            check_hostname=url.uses_tls,
            ca=url.options.get("tls_ca"),
            certfile=url.options.get("tls_cert"),
            keyfile=url.options.get("tls_key", url.options.get("tls_cert")),
            logger=_LOG,
        )
        connect = client._connection._connect  # noqa: SLF001 - kazoo hides the granted timeout.

        def connect_and_record(*arguments: object) -> Any:
            timeouts_ms = connect(*arguments)
            # The first is kazoo's read timeout, which is two thirds of the granted one.
            self.ttl_s = timeouts_ms[0] / 1000
            return timeouts_ms

        client._connection._connect = connect_and_record  # noqa: SLF001 - as above.
        client._connection._expand_client_hosts = self._addresses  # noqa: SLF001 - as above.
        client.start_async()
        return client

    def _addresses(self) -> list[tuple[str, str, int]]:
        """Replaces kazoo's look-up of every host before each connection, which outlasts a lease."""
        found = [
            (each.host, address, each.port)
            for each in self._url.hosts
            for address in refreshed(each.host).addresses
        ]
        return random.Random().sample(found, len(found))

    @property
    def is_connected(self) -> bool:
        return bool(self._client and self._client.connected)

    async def call(self, send: Callable[[Any], Any]) -> Any:
        """Return the result of a kazoo request, or None if the node is not as it requires.

        A failure is `Unavailable` if the request was not sent, and `OutcomeUnknown` if it was.
        """
        client = self._client = self._client or self._start()
        done = asyncio.Event()
        result = None
        try:
            async with asyncio.timeout(REPLY_S):
                while not client.connected:
                    await self._clock.sleep(CONNECT_POLL_S)
                result = send(client)
                result.rawlink(_setter(done))
                await done.wait()
            return result.get_nowait()
        except (
            exceptions.NoNodeError,
            exceptions.NodeExistsError,
            exceptions.BadVersionError,
            exceptions.NotEmptyError,
        ):
            return None
        except (
            exceptions.NoAuthError,
            exceptions.AuthFailedError,
            exceptions.BadArgumentsError,
        ) as error:
            raise Rejected(
                f"{self._url} refused the request with {type(error).__name__}",
                hint="Check the path, the user and the password.",
            ) from error
        except (exceptions.KazooException, TimeoutError) as error:
            raise (Unavailable if result is None else OutcomeUnknown)(
                f"{self._url} is unavailable: {type(error).__name__}",
                hint="Check the URL, the TLS options and that ZooKeeper is running.",
            ) from error

    async def get(self, path: str, watch: Callable[..., None] | None = None) -> Any:
        return await self.call(lambda client: client.get_async(path, watch))

    async def children(self, path: str) -> list[str]:
        return await self.call(lambda client: client.get_children_async(path)) or []

    async def check(self, path: str) -> bool:
        """Whether a node exists. Unlike `sync`, this needs a quorum, so later reads are current."""

        def send(client: Any) -> Any:
            transaction = client.transaction()
            transaction.check(path, -1)  # -1 matches any version.
            return transaction.commit_async()

        return bool(await self.call(send) == [True])

    async def queue(self, path: str) -> list[str]:
        """Return the paths of a lock's contenders, the holder first."""
        await self.check(path)
        names = filter(_CONTENDER.search, await self.children(path))
        # ZooKeeper appends the sequence number as ten digits.
        return [f"{path}/{each}" for each in sorted(names, key=lambda name: name[-10:])]

    async def delete(self, path: str, version: int = -1) -> bool:
        return await self.call(lambda client: client.delete_async(path, version)) is not None

    async def aclose(self) -> None:
        client, self._client = self._client, None
        if client is None:
            return
        closed = asyncio.Event()
        report = _setter(closed)

        def close() -> None:
            with suppress(exceptions.KazooException):
                client.stop()
                client.close()
            report()

        threading.Thread(target=close, name="primacy-zookeeper-close", daemon=True).start()
        timer = asyncio.get_running_loop().call_later(CLOSE_S, closed.set)
        await closed.wait()
        timer.cancel()


class _Znode:
    """The `Register` for `object_store`. `get` returns a node's data and its statistics."""

    def __init__(self, session: _Session, path: str) -> None:
        self._session = session
        self._path = path

    async def read(self) -> tuple[bytes | None, str | None]:
        """Return the current data and version, or two Nones if the node does not exist."""
        await self._session.check(self._path)
        found = await self._session.get(self._path)
        return (found[0] or b"", str(found[1].version)) if found else (None, None)

    async def swap(self, version: str | None, data: bytes) -> bool:
        """Write if the node still has `version`, or create it for None. Return whether it did."""

        def send(client: Any) -> Any:
            if version is None:
                return client.create_async(self._path, data, makepath=True)
            return client.set_async(self._path, data, int(version))

        return await self._session.call(send) is not None


class _Locks(PathLockBackend):
    guarantees = frozenset(LockGuarantee)

    def __init__(self, url: StoreUrl, session: _Session, clock: Clock) -> None:
        self._url = url
        self._root = f"/{url.prefix}"
        self._session = session
        self._clock = clock

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self._url)

    async def holder(self, name: str) -> Holder | None:
        for node in await self._session.queue(self._root + name):
            if found := await self._session.get(node):
                return Holder(name, (found[0] or b"").decode(errors="replace"), found[1].czxid)
        return None

    async def holders(self) -> list[Holder]:
        """Walk the tree and read each holder, with many requests at once."""
        return await self._read_together(await self._queued_names())

    async def _queued_names(self) -> list[str]:
        """Return the names of the locks that have contenders, walking the tree level by level."""
        names = []
        unread = [""]
        count = 0
        while unread:
            paths, unread = unread[:LISTED_AT_ONCE], unread[LISTED_AT_ONCE:]
            for path, children in zip(paths, await self._children_of(paths), strict=True):
                others = [each for each in children if not _CONTENDER.search(each)]
                names += [path] if len(others) < len(children) else []
                unread += [f"{path}/{each}".lstrip("/") for each in others]
                count += len(others)
            if count > LISTED_NODES_MAX:
                raise Rejected(
                    f"{self._url} has over {LISTED_NODES_MAX} nodes", hint="Use a longer path."
                )
        return names

    async def _children_of(self, paths: list[str]) -> list[list[str]]:
        async def children(path: str) -> list[str]:
            try:
                return await self._session.children(self._root + path)
            except Rejected:
                if not path:
                    raise
                return []  # Another user's part of the tree.

        async with AsyncExitStack() as stack:
            reads = [await stack.enter_async_context(in_background(children(p))) for p in paths]
            return [await each for each in reads]

    async def break_lock(self, name: str) -> None:
        if queue := await self._session.queue(self._root + name):
            await self._session.delete(queue[0])


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, url: StoreUrl) -> None:
        super().__init__(request, clock)
        self._session = _Session(url, request.ttl_s, clock)
        self._root = f"/{url.path}"
        self._path = f"/{url.prefix}{request.name}"
        self._stem = f"{self._path}/_c_{uuid.UUID(request.nonce)}-lock-"
        """The name of this candidate's node without its number, by which a retry finds the node."""
        self._node = self._predecessor = ""
        self._changed = asyncio.Event()
        self._watcher = _setter(self._changed)

    async def acquire(self) -> int | None:
        """Join the queue if needed. Return the token if this node is first, and otherwise None."""
        while True:
            queue = await self._session.queue(self._path)
            if own := [each for each in queue if each.startswith(self._stem)]:
                break
            if await self._session.call(self._create) is None:
                await self._create_parent(self._path)
        self._node = own[0]
        self.ttl_s = self._session.ttl_s
        if place := queue.index(self._node):
            self._predecessor = queue[place - 1]
            return None
        if found := await self._session.get(self._node):
            return int(found[1].czxid)
        raise self.lost()

    def _create(self, client: Any) -> Any:
        value = self.request.value.encode()
        return client.create_async(self._stem, value, ephemeral=True, sequence=True)

    async def _create_parent(self, path: str) -> None:
        """Create the container at `path`, or else the deepest missing node above it that can be.

        This starts at the bottom, because the user may have no rights higher up. The caller repeats
        it until the whole path exists.
        """
        if path == self._root:
            await self._session.call(lambda client: client.ensure_path_async(path))
            return
        created = await self._session.call(lambda client: _CreateContainer.send(client, path))
        if created is None and await self._session.get(path) is None:
            await self._create_parent(posixpath.dirname(path))

    async def wait(self) -> None:
        """Wait until the predecessor's node changes, or for at most `ttl_s`."""
        self._changed.clear()
        if await self._session.get(self._predecessor, self._watcher):
            with suppress(TimeoutError):
                async with asyncio.timeout(self.ttl_s):  # A reconnection can drop the watch.
                    await self._changed.wait()

    async def renew(self) -> None:
        """Raise if the node is gone, or if a reconnection has shortened the session's timeout."""
        if not await self._session.check(self._node) or self._session.ttl_s < self.ttl_s:
            raise self.lost()

    async def release(self) -> None:
        try:
            if self._session.is_connected:
                with suppress(PrimacyError):
                    await self._delete_nodes()
        finally:
            await self._session.aclose()

    async def _delete_nodes(self) -> None:
        """Delete this candidate's node, and then the empty parents that primacy created."""
        if self._node:
            await self._session.delete(self._node)
        path = self._path
        while path != self._root and (found := await self._session.get(path)):
            data, stat = found
            if data != CONTAINER_MARK or stat.numChildren:
                return
            await self._session.delete(path, stat.version)
            path = posixpath.dirname(path)
