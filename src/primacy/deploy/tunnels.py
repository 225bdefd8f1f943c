"""Forwards the nodes' ports through SSH, for a command that cannot reach them directly.

TLS still runs from the command to the node. Each `ssh` ends when its standard input is closed, so
it does not outlive the command even if that is killed.

There is one `ssh -L` for each host. The local end of a forwarding is its *entrance*. It is
registered in `ENTRANCES` under the node's address, so the command's connections use it without
knowing of the tunnel.
"""

import os
import re
import select
import socket
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import as_completed
from contextlib import ExitStack, suppress
from functools import partial

from primacy.backup.parallel import spawn
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.deploy.logins import logins_for
from primacy.model import Address
from primacy.net import names
from primacy.net.network import Network
from primacy.net.tunnels import ENTRANCES

DIRECT_WITHIN_S = 1.0
LOGIN_WITHIN_S = 25.0
OTHERS_WITHIN_S = 4.0
"""How long to wait for the other hosts once one has answered."""
REOPEN_AFTER_S = 5.0
END_WITHIN_S = 5.0
READY = b"primacy-tunnel"
"""The remote shell is asked to echo this, which shows that the login has succeeded."""
OPTIONS = ("-oClearAllForwardings=no", "-oExitOnForwardFailure=no")
"""`ssh` cannot clear only the user's forwardings, whose ports another session may be using."""


class Tunnels:
    """The tunnels of one command. Its methods block."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._tunnels: list[_Tunnel] = []
        self._is_direct: bool | None = None

    def cover(self, config: Config) -> None:
        """Open the tunnels that are missing for these nodes, unless one answers directly.

        A host that cannot be reached causes only a note.
        """
        if self._is_direct is None:
            self._is_direct = _answers_directly(config)
        if self._is_direct:
            return
        new_tunnels = []
        for host, login in logins_for(config).items():
            targets = _targets(config, host)
            if targets.keys() - ENTRANCES.keys():
                new_tunnels.append(_Tunnel(host, login.command, targets))
        self._tunnels += new_tunnels
        _wait_for(new_tunnels)
        for tunnel in new_tunnels:
            if not tunnel.is_ready or tunnel.lacks_port():
                reason = tunnel.errors().strip().rpartition("\n")[2] or "it does not answer"
                self._note(f"note: cannot reach {tunnel.host} directly or through SSH: {reason}")

    def close(self) -> None:
        ENTRANCES.clear()
        for tunnel in self._tunnels:
            if "administratively prohibited" in tunnel.errors():
                self._note(
                    f"note: sshd on {tunnel.host} refuses to forward ports. Set AllowTcpForwarding"
                    " to local there, and do not restrict this key."
                )
            tunnel.close()


def _answers_directly(config: Config) -> bool:
    def connect(address: Address) -> None:
        names.create_connection(address.host, address.port, DIRECT_WITHIN_S).close()

    addresses = [node.rw if config.store.url else node.store for node in config.nodes.values()]
    names.wait_for_first(each.host for each in addresses)
    attempts = [spawn(partial(connect, each)) for each in addresses]
    with suppress(TimeoutError):  # A name server may not answer either.
        return any(each.exception() is None for each in as_completed(attempts, 2 * DIRECT_WITHIN_S))
    return False


def _targets(config: Config, host: str) -> dict[Address, Address]:
    """Map the addresses of a host's nodes to where its sshd finds them."""
    targets = {}
    for name in (each for each in config.members if config.node(each).host == host):
        for key, port in config.ports(name).items():
            listen = (
                config.api_address(name).host if key == "api_port" else config.node(name).listen
            )
            address = Address(host, port)
            targets[address] = Network(listen_host=listen).local(address)
    return targets


def _free_ports(count: int) -> list[int]:
    """Return unused loopback ports.

    Those of other tunnels are left out, since they look free until their `ssh` has logged in.
    """
    taken = {entrance().port for entrance in ENTRANCES.values()}
    with ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            for _ in range(count + len(taken))
        ]
        return sorted({each.getsockname()[1] for each in listeners} - taken)[:count]


def _wait_for(tunnels: Sequence[_Tunnel]) -> None:
    """Wait for the logins, and set `is_ready` on each tunnel whose login succeeds."""
    clock = SystemClock()
    deadline_s = clock.now_s() + LOGIN_WITHIN_S
    waiting = list(tunnels)
    while waiting and (left_s := deadline_s - clock.now_s()) > 0:
        for tunnel in select.select(waiting, [], [], left_s)[0]:
            output = os.read(tunnel.fileno(), 1 << 16)
            tunnel.is_ready = READY in output
            if tunnel.is_ready:
                deadline_s = min(deadline_s, clock.now_s() + OTHERS_WITHIN_S)
            if tunnel.is_ready or not output:
                waiting.remove(tunnel)


def _ssh(*arguments: str) -> str:
    """Return the output of an `ssh` that does not log in, or nothing if it hangs."""
    try:
        done = subprocess.run(
            ["ssh", *arguments], input=b"", capture_output=True, timeout=END_WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired:
        return ""
    return os.fsdecode(done.stdout)


class _Tunnel:
    """One `ssh` process, which is started again if its host has gone away."""

    def __init__(
        self, host: str, command: Sequence[str], targets: Mapping[Address, Address]
    ) -> None:
        self.host = host
        self.is_ready = False
        self._command = command
        self._ports = _free_ports(len(targets))
        self._forwardings = []
        for (address, target), port in zip(targets.items(), self._ports, strict=True):
            entrance = Address("127.0.0.1", port)
            self._forwardings.append(f"-L{entrance}:{target}")
            ENTRANCES[address] = partial(self._enter, entrance)
        self._running = ExitStack()
        self._start()

    def fileno(self) -> int:
        """Return the descriptor of the output of `ssh`, so that `select` accepts a tunnel."""
        assert self._process.stdout is not None
        return self._process.stdout.fileno()

    def errors(self) -> str:
        return os.pread(self._errors.fileno(), 1 << 16, 0).decode(errors="replace")

    def lacks_port(self) -> bool:
        """Whether another program has taken one of this tunnel's own ports."""
        errors = self.errors()
        if "master forward request failed" in errors:
            return False  # The shared connection has opened all that it could, and so holds them.
        refused = map(int, re.findall(r"cannot listen to port: (\d+)", errors))
        return any(port in self._ports for port in refused)

    def close(self) -> None:
        self._running.close()
        # A connection that is shared through ControlMaster would keep the ports open.
        # `ssh -G` prints the settings for this host, with the shared connection's socket.
        if shared := re.search(r"^controlpath (.+)$", _ssh("-G", *self._command[1:]), re.MULTILINE):
            # With the user's configuration, this would also cancel the user's forwardings.
            path = shared[1].replace("%", "%%")
            _ssh("-F", os.devnull, "-S", path, "-Ocancel", *self._forwardings, "--", self.host)

    def _enter(self, entrance: Address) -> Address:
        """Return `entrance`, after restarting an `ssh` that has ended or lacks a port."""
        is_due = SystemClock().now_s() - self._started_s > REOPEN_AFTER_S
        if is_due and (self._process.poll() is not None or self.lacks_port()):
            self._start()
        return entrance

    def _start(self) -> None:
        self._started_s = SystemClock().now_s()
        self._running.close()
        self._errors = self._running.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it.
        self._process = subprocess.Popen(
            # `ssh` uses an option's first value, so `OPTIONS` override those of the login.
            ["ssh", *OPTIONS, *self._forwardings, *self._command[1:]],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            start_new_session=True,  # After Ctrl-C, a command still withdraws its request.
        )
        self._running.enter_context(self._process)
        self._running.callback(self._process.terminate)
        assert self._process.stdin is not None
        # `primacy sql` replaces this process with the database's own client, which must inherit the
        # pipe to keep the tunnel open.
        os.set_inheritable(self._process.stdin.fileno(), True)  # noqa: FBT003 - it takes no keywords.
        with suppress(BrokenPipeError):
            self._process.stdin.write(b"echo %s\n" % READY)
