"""Resolves host names for the whole process, and keeps their last good addresses.

A look-up takes five seconds when a name server is silent, and longer when all are. That is more
than a connection or a lease renewal may take, and name servers often fail together with a primary.

A name's *kept* addresses are those of its last successful look-up. They are *fresh* for `FRESH_S`.

1. Using a name that is not fresh starts a look-up, unless one is under way or has just failed. Each
   runs on a thread of its own, so that a slow name delays no other.
2. A name without addresses waits for that look-up.
3. Any other name gives a resolver that was prompt last time `GRACE_S` to report a move, and then
   goes on with the kept addresses. The look-up continues, and serves later connections.
4. The agent looks up all nodes in advance, and writes their addresses to `FILE_NAME`. The node's
   other processes, and the next agent, take them from there.

A kept address may by now belong to another host. It therefore proves nothing: protocols check who
answers, a refusal shortens no lease, and access rules use only `looked_up`.

All functions are thread-safe. `threads.py` has those that an event loop can await.
"""

import _thread
import os
import socket
import threading
import time
from collections.abc import Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path

import msgspec

FRESH_S = 1.0
GRACE_S = 0.1
"""Counted from the start of the look-up, so that the connections of one moment share it."""
SLOW_S = 1.0
"""A look-up that takes longer is reported. It is the least that a silent name server costs."""
FIRST_S = 30.0
"""How long a name without addresses waits for its look-up.

By default, the resolver gives each of up to three name servers two attempts of five seconds.
"""
OTHERS_S = 1.0
"""How long the remaining first look-ups get, once enough names have addresses."""
NAMES_MAX = 1024
"""Beyond this, the name that was used first is forgotten."""

FILE_NAME = "addresses.json"
"""In a node's state directory. It maps host names to arrays of IP addresses."""

_now_s = time.monotonic  # noqa: TID251 - the resolver is outside any simulated time.


class Name:
    """What this process knows of one host."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.is_literal = is_literal(host)
        self.addresses: tuple[str, ...] = (host,) if self.is_literal else ()
        """The kept addresses, in order of preference."""
        self.looked_up: tuple[str, ...] = self.addresses
        """The resolver's last answer to this process, which leaves out the agent's file."""
        self.lookup: Future[None] | None = None
        """The look-up that is under way."""
        self.is_new = not self.is_literal
        """No look-up has ended yet."""
        self.answer_count = 0
        """The number of look-ups that have succeeded."""
        self._has_connected = False
        self._error: OSError | None = None
        self._began_s = self._due_s = self._took_s = 0.0

    @property
    def is_fresh(self) -> bool:
        """Whether the last look-up has succeeded and no other is under way.

        It does not test the age. Call `refreshed` first, which starts a look-up after `FRESH_S`.
        """
        return self.lookup is None and self._error is None

    @property
    def wait_s(self) -> float:
        """How long a connection should wait for `lookup`."""
        if not self.addresses:
            return FIRST_S
        was_prompt = self._took_s < GRACE_S
        return max(0.0, self._began_s + GRACE_S - _now_s()) if was_prompt else 0.0

    @property
    def problem(self) -> str:
        """Describe a look-up that fails or is slow. Empty if there is none."""
        if self._error is not None:
            return f"the look-up of {self.host} fails ({self._error.strerror or self._error})"
        if self._took_s > SLOW_S:
            return f"the look-up of {self.host} is slow"
        is_late = self.lookup is not None and _now_s() - self._began_s > SLOW_S
        return f"the look-up of {self.host} gets no answer" if is_late else ""

    def result(self) -> tuple[str, ...]:
        """Return the kept addresses, or raise `socket.gaierror` if there are none."""
        if not self.addresses:
            reason = self.problem or f"the look-up of {self.host} gets no answer"
            raise socket.gaierror(socket.EAI_AGAIN, reason)
        return self.addresses

    def note_attempt(self, *, has_connected: bool) -> None:
        """Record whether a connection to the kept addresses has succeeded.

        If they stop working, a look-up is due at once, because the host may have moved.
        """
        if self._has_connected and not has_connected:
            self._due_s = 0.0
        self._has_connected = has_connected

    def prefer(self, address: str) -> None:
        """Put an address that has answered first, also for the database server and the file."""
        with _CACHE.lock:
            self.addresses = _with_first(address, self.addresses)

    def refresh_if_due(self) -> None:
        if self.is_literal or self.lookup is not None or _now_s() < self._due_s:
            return
        lookup: Future[None] = Future()
        lookup.set_running_or_notify_cancel()  # A waiter that gives up must not cancel it.
        self._began_s = _now_s()
        # `Thread.start` would block an event loop until the new thread is scheduled.
        _thread.start_new_thread(self._look_up, (lookup,))
        self.lookup = lookup

    def _look_up(self, lookup: Future[None]) -> None:
        found: tuple[str, ...] = ()
        failure: OSError | None = None
        try:
            entries = socket.getaddrinfo(self.host, None, type=socket.SOCK_STREAM)
            usable = (str(address[0]) for *_, address in entries if not _is_link_local(address[0]))
            found = tuple(dict.fromkeys(usable))
            if not found:
                raise socket.gaierror(socket.EAI_NONAME, "it has only link-local addresses")
        except OSError as error:
            failure = error
        except ValueError:
            failure = socket.gaierror(socket.EAI_NONAME, "invalid host name")
        finally:
            with _CACHE.lock:
                self.looked_up = found or self.looked_up
                self.answer_count += bool(found)
                if found and set(found) != set(self.addresses):  # Name servers vary the order.
                    self.addresses = _with_first(next(iter(self.addresses), ""), found)
                self._error, self._took_s = failure, _now_s() - self._began_s
                self.lookup, self.is_new, self._due_s = None, False, _now_s() + FRESH_S
            lookup.set_result(None)


def _is_link_local(address: str | int) -> bool:
    """A machine's own name often has such an IPv6 address, which needs an interface to be used."""
    return str(address).startswith("fe80:")


def _with_first(address: str, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Move `address` to the front, if it is among the addresses."""
    return tuple(sorted(addresses, key=lambda each: each != address))


class _Cache:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.names: dict[str, Name] = {}
        self.file: Path | None = None
        self.stamp: object = None
        """The inode and change time of the file when it was last read."""

    def entry(self, host: str) -> Name:
        if host not in self.names:
            if len(self.names) >= NAMES_MAX:
                del self.names[next(iter(self.names))]
            self.names[host] = Name(host)
        return self.names[host]

    def read(self, path: Path) -> None:
        """Take the file's addresses if it has changed. A missing or damaged file is ignored."""
        with suppress(OSError, ValueError):
            status = path.stat()
            if self.stamp != (stamp := (status.st_ino, status.st_ctime_ns)):
                self.stamp = stamp
                listed = msgspec.json.decode(path.read_bytes(), type=dict[str, tuple[str, ...]])
                for host, addresses in listed.items():
                    if addresses and all(map(is_literal, addresses)):
                        self.entry(host).addresses = addresses

    def forget_threads(self) -> None:
        """Reset the lock and the look-ups after a fork, which copies no other thread."""
        self.lock = threading.Lock()
        for name in self.names.values():
            name.lookup = None


_CACHE = _Cache()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_CACHE.forget_threads)


@lru_cache(maxsize=NAMES_MAX)
def is_literal(host: str) -> bool:
    """Whether `host` is an IP address and not a name."""
    with suppress(ValueError):
        ip_address(host)
        return True
    return False


def use_file(state_dir: Path, *, follows: bool = True) -> None:
    """Take the addresses that this node's agent has kept, now and, with `follows`, later on."""
    with _CACHE.lock:
        _CACHE.read(state_dir / FILE_NAME)
        _CACHE.file = state_dir / FILE_NAME if follows else None


def known(host: str) -> Name:
    """Return what is known of `host`, without looking it up."""
    with _CACHE.lock:
        name = _CACHE.entry(host)
        if _CACHE.file is not None and not name.is_literal:
            _CACHE.read(_CACHE.file)
        return name


def refreshed(host: str) -> Name:
    """Like `known`, but start a look-up if one is due. It does not wait."""
    name = known(host)
    with _CACHE.lock:
        name.refresh_if_due()
    return name


def problems(hosts: Iterable[str]) -> list[str]:
    """Describe the look-ups of these hosts that fail or are slow."""
    return [problem for host in dict.fromkeys(hosts) if (problem := known(host).problem)]


def addresses_of(host: str, within_s: float = FIRST_S) -> tuple[str, ...]:
    """Return the IP addresses of a host in order of preference. Blocks, and raises `OSError`."""
    name = refreshed(host)
    wait(filter(None, [name.lookup]), min(within_s, name.wait_s))
    return name.result()


def awaited(host: str) -> tuple[str, ...]:
    """Wait for the resolver even if there are kept addresses. The result may be empty."""
    name = refreshed(host)
    wait(filter(None, [name.lookup]), FIRST_S)
    return name.addresses


def wait_for_first(hosts: Iterable[str], *, needs_majority: bool = False) -> None:
    """Look up new names together, before a time limit begins that leaves no room for that.

    It does not wait long for the rest once one host, or a majority, has addresses, because the name
    of a dead host may get no answer. It raises nothing; the connections report any failure.
    """
    names = list(map(refreshed, hosts))
    needed = len(names) // 2 + 1 if needs_majority else 1

    def pending() -> list[Future[None]]:
        lookups = (each.lookup for each in names if each.is_new and not each.addresses)
        return [each for each in lookups if each is not None]

    deadline_s, has_waited = _now_s() + FIRST_S, False
    # In this order, a look-up that ends meanwhile is either counted or waited for.
    while (lookups := pending()) and sum(bool(each.addresses) for each in names) < needed:
        has_waited = True
        if not wait(lookups, deadline_s - _now_s(), FIRST_COMPLETED).done:
            return
    wait(pending(), OTHERS_S if has_waited else GRACE_S)


def create_connection(host: str, port: int, within_s: float | None) -> socket.socket:
    """Like `socket.create_connection`. `within_s` applies to the look-up and to each address."""

    def connect(address: str) -> socket.socket:
        opened = socket.create_connection((address, port), within_s)
        known(host).prefer(address)
        return opened

    *preferred, last = addresses_of(host, within_s or FIRST_S)
    for address in preferred:
        with suppress(OSError):
            return connect(address)
    return connect(last)


def libpq_addresses(hosts: str, ports: str) -> dict[str, str]:
    """Return the parameters that keep libpq from looking up these comma-separated hosts.

    It still checks a certificate against `host`. Names without addresses are left out, unless all
    lack them.
    """
    names, numbers = hosts.split(","), ports.split(",")
    if all(map(is_literal, names)) or len(numbers) not in (1, len(names)):
        return {}
    rows = [
        (host, address, port)
        # A single port applies to all hosts.
        for host, port in zip(names, numbers * len(names), strict=False)
        for address in refreshed(host).addresses
    ]
    columns = map(",".join, zip(*rows, strict=True))
    return dict(zip(("host", "hostaddr", "port"), columns, strict=False))
