"""Opens the backend that a store URL names. Its client library is imported on first use."""

import importlib
import random
import threading
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from types import ModuleType

from primacy.clock import Clock, SystemClock
from primacy.coordination.contexts import owned_context
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import LockBackend
from primacy.coordination.prefixed import PrefixedStore
from primacy.coordination.store_locks import Kind, StoreLocks
from primacy.coordination.url import EMBEDDED, StoreUrl, parse_url
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.threads import wait_for_first
from primacy.net.tls import Tls
from primacy.net.tunnels import routed
from primacy.runtime.extras import install_hint


@owned_context
async def open_store(
    url: str | StoreUrl, *, clock: Clock | None = None
) -> AsyncIterator[DeclaredStore]:
    """Open the key-value store at `url`. All tasks of one event loop can share it.

    Raises `Rejected` for a backend that offers only locks.
    """
    url = parse_url(url) if isinstance(url, str) else url
    url.require_store()
    clock = clock or SystemClock()
    await _look_up(url)
    if url.scheme != EMBEDDED:
        async with _backend(url).open_store(url, clock) as store:
            yield store
        return
    files = [url.options.get(each, "") for each in ("tls_ca", "tls_cert", "tls_key")]
    members = {NodeId(name): address for name, address in url.members.items()}
    tls = Tls(*files) if url.uses_tls else None
    async with StoreClient(members, clock, random.Random(), tls=tls) as client:
        yield PrefixedStore(client, url.prefix) if url.path else client


def open_cluster_store(url: str) -> AbstractAsyncContextManager[DeclaredStore]:
    """Open the store of an existing cluster, which keeps running on any version of etcd."""
    return open_store(parse_url(url).accepting_lost_leases())


@owned_context
async def open_locks(url: str | StoreUrl, kind: Kind = "locks") -> AsyncIterator[LockBackend]:
    """Open the locks at `url`. Only the embedded store keeps elections apart from locks."""
    url = parse_url(url) if isinstance(url, str) else url
    if url.scheme == EMBEDDED:
        async with open_store(url) as store:
            yield StoreLocks(store, SystemClock(), kind)
    else:
        await _look_up(url)
        async with _backend(url).open_locks(url, SystemClock()) as backend:
            yield backend


async def _look_up(url: StoreUrl) -> None:
    """The time limits of requests leave no room for a first look-up."""
    hosts = (routed(each).host for each in url.servers)
    await wait_for_first(hosts, needs_majority=url.scheme == EMBEDDED)


def _import_thread_pools() -> None:
    """Let client libraries be imported in a thread that has outlived the main thread.

    They import `ThreadPoolExecutor`, whose module then fails to register its exit hook. Calling the
    hook at once leaves it in the state that it would have had after an earlier import.
    """
    try:
        importlib.import_module("concurrent.futures.thread")
    except RuntimeError:
        names = vars(threading)
        register, names["_register_atexit"] = names["_register_atexit"], lambda hook: hook()
        try:
            importlib.import_module("concurrent.futures.thread")
        finally:
            names["_register_atexit"] = register


def _backend(url: StoreUrl) -> ModuleType:
    _import_thread_pools()
    try:
        return importlib.import_module(f"primacy.coordination.backends.{url.scheme}")
    except ModuleNotFoundError as error:
        raise Rejected(
            f"{url.scheme}:// needs the Python module {error.name}",
            hint=install_hint(url.scheme),
        ) from error
