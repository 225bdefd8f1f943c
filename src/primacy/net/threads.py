"""Blocking calls that a lease renewal depends on, such as name lookups.

They do not use the event loop's executor. The application can fill that one, and Python shuts all
executors down when the main thread returns, although other threads keep running.
"""

import asyncio
import ipaddress
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


async def in_new_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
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


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host in order of preference. Raises `OSError`."""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return [host]
    try:
        found = await in_new_thread(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from error
    return list(dict.fromkeys(str(address[0]) for *_, address in found))


async def on_first_address(host: str, connect: Callable[[str], Awaitable[T]]) -> T:
    """Try `connect` on the IP addresses of a host in turn, and raise the last `OSError`."""
    *preferred, last = await resolve(host)
    for address in preferred:
        try:
            return await connect(address)
        except ssl.SSLError:
            raise
        except OSError:
            continue
    return await connect(last)
