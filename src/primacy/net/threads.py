"""Resolves host names and opens TCP connections for an event loop, without using its executor.

A lease renewal depends on these calls, so it must not depend on the executor. The application can
fill that, and Python shuts all executors down when the main thread returns, although other threads
keep running. Each look-up therefore has a thread of its own, and `in_new_thread` gives one to any
other blocking call.

`names.py` keeps each host's last good addresses. They are *fresh* if the last look-up has succeeded
and no other is under way. A name has *moved* if the resolver now gives it other addresses.
"""

import asyncio
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress

from primacy.net import names

NEXT_ADDRESS_S = 0.1
"""How long one address of a host is tried alone, before the next is tried as well (RFC 8305)."""


async def in_new_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, on a thread of its own. Cancellation does not stop `work`."""
    outcome: Future[T] = Future()

    def run() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result(work(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the caller receives it.
                outcome.set_exception(error)

    threading.Thread(target=run, name="primacy-call", daemon=True).start()
    return await asyncio.wrap_future(outcome)


async def resolve(host: str) -> tuple[str, ...]:
    """Return the IP addresses of a host in order of preference. Raises `OSError`."""
    name = names.refreshed(host)
    await _wait_for_lookup(name, name.wait_s)
    return name.result()


async def refresh(hosts: Iterable[str]) -> list[names.Name]:
    """Look these hosts up together, and wait for those that are not slow."""
    found = list(map(names.refreshed, hosts))
    with suppress(TimeoutError):
        async with asyncio.timeout(names.SLOW_S):
            for name in found:
                await _wait_for_lookup(name, names.SLOW_S)
    return found


async def wait_for_first(hosts: Iterable[str], *, needs_majority: bool = False) -> None:
    """Wait for the first look-ups of new names, as `names.wait_for_first` describes."""
    hosts = list(hosts)
    if any(each.is_new and not each.addresses for each in map(names.known, hosts)):
        await in_new_thread(names.wait_for_first, hosts, needs_majority=needs_majority)


async def _wait_for_lookup(name: names.Name, within_s: float) -> None:
    if (lookup := name.lookup) is not None and within_s > 0:
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await asyncio.wrap_future(lookup)


async def on_first_address[T](host: str, connect: Callable[[str], Awaitable[T]]) -> T:
    """Try `connect` on the IP addresses of a host in turn, and raise the last `OSError`.

    If they all fail, it tries those to which the name has moved meanwhile.
    """
    name, failures = names.known(host), dict[str, OSError]()
    while untried := [each for each in await resolve(host) if each not in failures]:
        for address in untried:
            try:
                result = await connect(address)
            except ssl.SSLError:
                raise
            except OSError as error:
                failures[address] = error
            else:
                name.note_attempt(has_connected=True)
                return result
        name.note_attempt(has_connected=False)
    raise failures.popitem()[1]


async def open_transport(
    host: str, port: int, factory: Callable[[], asyncio.Protocol]
) -> asyncio.Transport:
    """Open a TCP connection. Raises `OSError`.

    A connection to an address that was not fresh is closed if the next answer of the resolver
    lacks that address. It might otherwise stay with the wrong node for good.
    """
    loop, name = asyncio.get_running_loop(), names.known(host)

    def close_if_moved(transport: asyncio.Transport, address: str, count_at_connect: int) -> None:
        """Close the connection if the name has moved. Repeat until a look-up succeeds.

        `name.answer_count` counts the successful look-ups. While it equals `count_at_connect`, the
        resolver has given no answer since the attempt to connect began.
        """
        if address not in names.known(host).addresses:
            transport.abort()
        elif name.answer_count == count_at_connect and not transport.is_closing():
            names.refreshed(host)
            loop.call_later(names.FRESH_S, close_if_moved, transport, address, count_at_connect)

    async def connect(address: str) -> asyncio.Transport:
        is_fresh, count_at_connect = name.is_fresh, name.answer_count
        # `on_first_address` passes the addresses one by one, starting with the preferred one. That
        # first call tries all of them in overlapping attempts, so another address may win. Only if
        # they all fail does `on_first_address` go on to pass the others, which are tried singly.
        if len(name.addresses) > 1 and address == name.addresses[0]:
            address, opened = await _first_to_answer(name.addresses, port)
            name.prefer(address)
            transport, _ = await loop.create_connection(factory, sock=opened)
        else:
            transport, _ = await loop.create_connection(factory, address, port)
        if not is_fresh:
            loop.call_later(names.GRACE_S, close_if_moved, transport, address, count_at_connect)
        return transport

    return await on_first_address(host, connect)


async def _first_to_answer(addresses: Sequence[str], port: int) -> tuple[str, socket.socket]:
    """Connect to one of a host's IP addresses, and return it with the socket. Raises `OSError`.

    The attempts overlap, because a silent address would otherwise use up the caller's time limit.
    """
    loop = asyncio.get_running_loop()
    winner: asyncio.Future[tuple[str, socket.socket]] = loop.create_future()

    async def attempt(address: str) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP) as opened:
            opened.setblocking(False)  # noqa: FBT003 - it takes no keyword.
            await loop.sock_connect(opened, (address, port))
            if not winner.done():
                winner.set_result((address, opened.dup()))

    untried, running = list(addresses), set[asyncio.Task[None]]()
    try:
        while not winner.done():
            if untried:
                running.add(loop.create_task(attempt(untried.pop(0))))
            within_s = NEXT_ADDRESS_S if untried else None
            ended, running = await asyncio.wait(
                running, timeout=within_s, return_when=asyncio.FIRST_COMPLETED
            )
            errors = [error for task in ended if (error := task.exception())]
            if not (untried or running or winner.done()):
                raise errors[0]
    except asyncio.CancelledError:
        if not winner.cancel():
            winner.result()[1].close()
        raise
    finally:
        for task in running:
            task.cancel()
    return winner.result()
