"""`primacy elect --algorithm bully|ring`: run a command on the leader of a store-less election."""

import asyncio
import re
from collections import deque
from dataclasses import dataclass
from typing import Literal

from primacy.cli.child import GRACE_S, TOKEN_VARIABLE, Command, announce
from primacy.clock import SystemClock
from primacy.config.rules import is_loopback
from primacy.coordination.cleanup import in_background
from primacy.coordination.peer_election import (
    PEERS_MAX,
    PeerElection,
    parse_address,
    peer_election,
)
from primacy.errors import Rejected
from primacy.telemetry import Event

USAGE = "For example: --algorithm bully --id 1 --peers 1=127.0.0.1:7001,2=127.0.0.1:7002"

TERM_SHARE, KILL_SHARE = 0.6, 0.7
"""When the command of a suspended process is signalled, as fractions of the timeout.

Peers can start an election after three quarters of it.
"""
EXTENSIONS_PER_TIMEOUT = 16


def parse_peers(text: str, *, is_insecure: bool) -> dict[int, str]:
    """Parse a list of ID=HOST:PORT. An item without an id takes its position, counted from 1."""
    peers: dict[int, str] = {}
    for position, item in enumerate(text.replace(",", " ").split(), 1):
        number, separator, address = item.rpartition("=")
        if separator and not re.fullmatch(r"[0-9]{1,9}", number):
            raise Rejected(f"peer id {number[:40]!r} is not a number of 1 to 9 digits", hint=USAGE)
        peer_id = int(number or position)
        if peer_id in peers:
            raise Rejected(f"peer id {peer_id} is listed twice", hint=USAGE)
        if not is_loopback(parse_address(address).host) and not is_insecure:
            raise Rejected(
                f"{address} is not a loopback address, and election traffic is not authenticated",
                hint="Pass --insecure if only trusted hosts can reach the ports.",
            )
        peers[peer_id] = address
    return peers


@dataclass(frozen=True, slots=True)
class Participant:
    """One process's part in the election."""

    algorithm: Literal["bully", "ring"]
    node_id: int
    peers: dict[int, str]
    timeout_s: float
    is_json: bool

    async def run(self, argv: list[str], grace_s: float | None = None) -> int:
        """Run the command whenever this process leads, and return its exit code when it exits."""
        grace_s = GRACE_S if grace_s is None else grace_s
        reported_reasons: deque[str] = deque(maxlen=PEERS_MAX)

        def warn(event: Event) -> None:
            why = str(event.fields.get("why"))
            if event.name == "connection-refused" and why not in reported_reasons:
                reported_reasons.append(why)
                self._print(f"refused a peer ({why}). Use the same --algorithm and ids everywhere")

        participation = peer_election(
            self.algorithm, self.node_id, self.peers, timeout_s=self.timeout_s, events=warn
        )
        async with participation as election, asyncio.TaskGroup() as tasks:
            reporting = tasks.create_task(self._report(election))
            while (code := await self._lead_once(election, Command(argv, grace_s=grace_s))) is None:
                self._print("no longer the leader; the command was stopped")
            reporting.cancel()
            return code

    async def _lead_once(self, election: PeerElection, command: Command) -> int | None:
        """Wait to be elected, and run the command. Return None if it had to be stopped.

        The command's deadline is extended continually, so its guard stops it if this process is
        suspended.
        """
        clock = SystemClock()

        async def extend() -> None:
            while True:
                now_s = clock.boottime_s()
                command.set_deadline(
                    term_at_s=now_s + TERM_SHARE * self.timeout_s,
                    kill_at_s=now_s + KILL_SHARE * self.timeout_s,
                )
                await clock.sleep(self.timeout_s / EXTENSIONS_PER_TIMEOUT)

        async def stop_when_deposed() -> None:
            await election.deposed()
            command.stop(self.timeout_s)

        await election.elected()
        async with in_background(extend()), in_background(stop_when_deposed()) as deposed:
            code = await command.run({TOKEN_VARIABLE: None})
            if code is None:  # After a suspension, first hear whether the peers have moved on.
                await asyncio.wait([deposed], timeout=self.timeout_s)
        return code

    async def _report(self, election: PeerElection) -> None:
        async for leader in election.changes():
            suffix = " (this process)" if leader == self.node_id else ""
            text = "waiting for a leader" if leader is None else f"the leader is {leader}{suffix}"
            self._print(text, leader=leader)

    def _print(self, detail: str, **fields: int | None) -> None:
        if self.is_json:
            announce({"detail": detail, "id": self.node_id, **fields})
        else:
            announce(detail)
