"""The agent's side of the acknowledgement relay, which is in `engines/guard/ack_relay.py`.

The relay is a local proxy between a replica's receiver and its upstream. The guard starts it, and
gives its port in the guard's status file. The agent writes the upstream's address, the *target*, to
another file, which the relay reads. A server that uses the relay thus reports the relay's address
as its upstream, and `destination` translates that back.

The relay gets an IP address, so that it never waits for a name server. The host's name follows in a
part of the file that only the agent reads. Once the name has moved, the relay has no known
destination, and the agent attaches the replica again with all its checks.
"""

from contextlib import suppress

import msgspec

from primacy.engines.guard.ack_relay import HOST, TARGET_BYTES, TARGET_NAME, RunningRelay
from primacy.engines.guard.supervisor import STATUS_NAME
from primacy.engines.mariadb.observe import Upstream
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.process import ServerProcess
from primacy.model import Address
from primacy.net.names import known
from primacy.runtime.processes import ProcessName, is_stopped
from primacy.runtime.threads import to_its_end


class _GuardStatus(msgspec.Struct, frozen=True):
    guard: ProcessName
    relay: RunningRelay | None = None


class RelayControl:
    def __init__(self, settings: MariaDbSettings, process: ServerProcess) -> None:
        self._folder = settings.layout.guard
        self._connect_s = settings.timing.peer_s
        self._process = process
        self._guard: ProcessName | None = None
        self._running: RunningRelay | None = None
        self._target: Address | None = None
        self._ip = ""

    @property
    def address(self) -> Address | None:
        """Where the running server's relay listens, if it has one."""
        guarded = self._process.guarded
        if guarded is None:
            return None
        if guarded.guard.name != self._guard:
            self._running, self._target, self._ip = self._read(guarded.guard.name)
            self._guard = guarded.guard.name
        return None if self._running is None else Address(HOST, self._running.port)

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has suspended the relay, whose port then still accepts connections."""
        running = self._running if self.address is not None else None
        return running is not None and is_stopped(running.process)

    def _read(self, guard: ProcessName) -> tuple[RunningRelay | None, Address | None, str]:
        """Return the relay of `guard`, its target and the target's IP address, as far as known."""
        running = target = None
        ip = ""
        with suppress(OSError, ValueError, msgspec.DecodeError):
            raw = (self._folder / STATUS_NAME).read_bytes()
            status = msgspec.json.decode(raw, type=_GuardStatus)
            if status.guard == guard and status.relay is not None:
                running = status.relay
                text = (self._folder / TARGET_NAME).read_text(encoding="utf-8")
                ip, port, _, *name = text.split()
                target = Address(name[0] if name else ip, int(port))
        return running, target, ip

    @property
    def _current_target(self) -> Address | None:
        """The target, or None if there is none or its name no longer has the relay's IP address."""
        if (target := self._target) is None:
            return None
        return target if self._ip in (target.host, *known(target.host).addresses) else None

    def leads_to(self, upstream: Address) -> bool:
        return self.address is not None and self._current_target == upstream

    def serves(self, upstream: Upstream | None) -> bool:
        """Whether the receiver is pointed at the relay."""
        return upstream is not None and upstream.address == self.address

    def destination(self, upstream: Upstream) -> Address | None:
        """Return the address of the server that the receiver really reads from."""
        return self._current_target if self.serves(upstream) else upstream.address

    async def point_to(self, target: Address, ip: str) -> None:
        """Set the relay's target, which it reaches at `ip`.

        The receiver must be stopped, or its next connection would go there unchecked.
        """
        # The relay reads only the first `TARGET_BYTES`. The host's name comes after them.
        text = f"{ip} {target.port} {self._connect_s}".ljust(TARGET_BYTES)
        name = "" if ip == target.host else target.host
        self._target = None
        await to_its_end(self._overwrite, (text + name).encode().ljust(2 * TARGET_BYTES))
        self._target, self._ip = target, ip

    def _overwrite(self, content: bytes) -> None:
        """Write the target file in place.

        It cannot be replaced: the relay holds it open, because its user cannot read the directory.
        """
        with (self._folder / TARGET_NAME).open("r+b") as file:
            file.write(content)
