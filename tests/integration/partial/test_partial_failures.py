"""Each partial failure, on the primary and on a replica that leads the store.

`make soak PART=partial ARGS="--lease 3"` prints the pauses for the performance page, and
`ARGS="-s -k sqlite-primary-no_inodes"` runs one case with its timeline. With `--idle`, the
clients rest from five seconds before each fault until one second after it.
"""

import itertools
import re
import time
from contextlib import ExitStack
from functools import partial

import pytest
from tests.integration.partial.clients import TIMEOUTS_S, Writer, rows_on
from tests.integration.partial.faults import DISK, FAULTS, Fault, bad_syncs
from tests.integration.partial.testbed import Testbed, messages
from tests.polling import until

from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.idleness import IDLE_AFTER_S
from primacy.codes import ReasonCode
from primacy.security.node_sync import REFRESH_S

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ENGINES = {"sqlite": "SQLite", "postgresql": "PostgreSQL", "mariadb": "MariaDB", "mysql": "MySQL"}
ROLES = {"primary": "primary", "leader": "store leader"}
IN_CI = {
    ("sqlite", "primary", fault) for fault in ("frozen_disk", "failing_syncs", "stopped_router")
}
# At the store's leader, these faults test the store, the agent or the router, so one engine is
# enough. The primary's cases break the same replication links on each engine.
LEADER_ONLY_ON = {
    "slow_syncs": "sqlite",
    "stopped_agent": "postgresql",
    "stopped_guard": "mariadb",
    "packet_loss": "sqlite",
    "mtu_black_hole": "postgresql",
    "cut_pair": "mariadb",
    "flapping_link": "sqlite",
    "forgotten_connections": "mariadb",
    "silent_to_clients": "postgresql",
    "stopped_router": "sqlite",
}
# The release check gives each fault to one primary, with the default lease.
IN_RELEASE = {
    "sqlite": (
        "hung_data_syncs",
        "slow_syncs",
        "stopped_guard",
        "packet_loss",
        "silent_to_clients",
    ),
    "postgresql": ("frozen_disk", "no_descriptors", "stopped_agent", "cut_pair", "flapping_link"),
    "mariadb": ("no_inodes", "mtu_black_hole", "forgotten_connections", "stopped_router"),
    "mysql": ("failing_syncs", "read_only_disk", "stopped_server"),
}
RESUMES_WITHIN_LEASES = 5
STAYS_FOR_LEASES = 3  # The slowest rule for stepping down takes two leases.


def is_tested(engine: str, role: str, fault: str) -> bool:
    if engine == "mysql":  # It shares most of its code with MariaDB.
        return role == "primary" and FAULTS[fault].deposes
    return role == "primary" or LEADER_ONLY_ON.get(fault, engine) == engine


CASES = [
    pytest.param(*case, marks=() if case in IN_CI else pytest.mark.soak)
    for case in itertools.product(ENGINES, ROLES, FAULTS)
    if is_tested(*case)
]
RELEASE_CASES = [(engine, fault) for engine, faults in IN_RELEASE.items() for fault in faults]
assert sorted(fault for _, fault in RELEASE_CASES) == sorted(FAULTS)


class Trial(ExitStack):
    """One fault on one node, and the clients that write meanwhile. They stop on exit."""

    def __init__(self, bed: Testbed, role: str, fault: Fault) -> None:
        super().__init__()
        self.bed = bed
        self.fault = fault
        for host in bed.hosts.values():
            host.exits.clear()
        self.before = bed.arrange()
        self.node = self.before.primary if role == "primary" else self.before.store.leader
        self.must_move = fault.deposes and role == "primary"
        self.writers: list[Writer] = []
        self._messages: set[str] = set()

    def start_writer(self, first_host: str) -> Writer:
        writer = Writer(self.bed.config, first_host, self.bed.log)
        writer.start()
        self.callback(writer.join, 60)
        self.callback(writer.stopping.set)
        self.writers.append(writer)
        return writer

    def observe(self, within_s: float) -> list[str]:
        """Wait for the cluster's reaction to the fault, and return what is wrong with it."""
        stays_until_s = time.monotonic() + STAYS_FOR_LEASES * self.bed.config.lease_ttl_s

        def undecided(status: ClusterAnswer) -> list[str]:
            self._messages.update(messages(status))
            has_moved = status.primary not in (None, self.before.primary)
            has_stayed = not self.must_move and time.monotonic() > stays_until_s
            return [] if has_moved or has_stayed else ["the primary was not replaced"]

        if failures := self.bed.wait_for(undecided, within_s):
            return failures
        decided_s = time.monotonic()
        self.start_writer(self.node).name = f"a new client that tries {self.node} first"
        return self.bed.wait_for(
            lambda status: self._unreported(status) + self.not_writing(decided_s), within_s
        )

    def not_writing(self, since_s: float) -> list[str]:
        return [
            f"{each.name} cannot write" for each in self.writers if each.newest_sent_s < since_s
        ]

    def _unreported(self, status: ClusterAnswer) -> list[str]:
        self._messages.update(messages(status))
        new = self._messages - set(messages(self.before))
        evidence = self.fault.evidence
        if evidence is None or any(self.node in each and re.search(evidence, each) for each in new):
            return []
        return [f"status does not name {self.node} with /{evidence}/"]

    def late_writes(self, pauses_s: dict[str, float]) -> list[str]:
        """Writes must resume within the guarantee, but a client may first have to time out."""
        config = self.bed.config
        guarantee_s = RESUMES_WITHIN_LEASES * config.lease_ttl_s
        if min(pauses_s.values()) > guarantee_s:
            return [f"no client could write for over {guarantee_s:g} s: {pauses_s}"]
        limit_s = guarantee_s + TIMEOUTS_S[config.cluster.engine]
        return [
            f"the client of {name} paused for {pause_s:.1f} s, and may for {limit_s:g} s"
            for name, pause_s in pauses_s.items()
            if pause_s > limit_s
        ]

    def unexplained(self, after: ClusterAnswer) -> list[str]:
        """Return the failovers and the exits of agents that the fault does not excuse."""
        return self._needless_failovers(after) + [
            f"the agent of {name} exited with {host.exits}"
            for name, host in self.bed.hosts.items()
            if host.exits and not (name == self.node and self.fault.may_stop_agent)
        ]

    def _needless_failovers(self, after: ClusterAnswer) -> list[str]:
        if not (changes := after.epoch - self.before.epoch):
            return []
        code, cause = after.last_change.cause_code, after.last_change.cause
        self.bed.log(f"the last change of primary has the code {code!r}")
        excuses = [*self.fault.may_depose_for]
        if self.fault.may_stop_agent and self.bed.hosts[self.node].exits:
            excuses.append(ReasonCode.PRIMARY_VANISHED)  # An agent that has exited reports nothing.
        is_excused = self.node == self.before.primary and code in excuses
        allowed = 1 if self.must_move or is_excused else 0
        return [f"the primary changed {changes} times: {cause}"] if changes > allowed else []


@pytest.mark.parametrize(("engine", "role", "fault"), CASES)
def test_writes_resume(bed_for, request, engine, role, fault):
    check_writes_resume(bed_for(engine), request, role, fault, f"{ENGINES[engine]} {ROLES[role]}")


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize(("engine", "fault"), RELEASE_CASES)
def test_default_lease_keeps_the_guarantee(bed_for, request, engine, fault):
    bed = bed_for(engine, has_default_lease=True)
    assert RESUMES_WITHIN_LEASES * bed.config.lease_ttl_s == 15
    check_writes_resume(bed, request, "primary", fault, f"{ENGINES[engine]}, default lease")


def check_writes_resume(bed: Testbed, request, role: str, fault: str, column: str) -> None:
    """The pauses go into `column` of the summary's table."""
    with Trial(bed, role, FAULTS[fault]) as trial:
        writers = {name: trial.start_writer(name) for name in bed.hosts}
        until(lambda: all(each.acknowledged for each in writers.values()), "the first writes")
        if request.config.getoption("idle"):
            for each in writers.values():
                each.resting_until_s = time.monotonic() + IDLE_AFTER_S + 3
            time.sleep(IDLE_AFTER_S + 2)
        bed.log(f"applying {fault} to {trial.node}")
        began_s = time.monotonic()
        with trial.fault.apply(bed, bed.hosts[trial.node]):
            failures = trial.observe(request.config.getoption("within"))
            pauses_s = {name: each.longest_pause_s(began_s) for name, each in writers.items()}
        failures += trial.late_writes(pauses_s)
        own_s = pauses_s.pop(trial.node)
        pauses = f"{max(pauses_s.values()):.1f} ({own_s:.1f})"
        request.node.user_properties.append(("pauses", (fault, column, pauses)))
        bed.log(f"repaired; pauses: {pauses}; failures: {failures}")

        failures += trial.unexplained(bed.wait_until_healthy())
        healed_s = time.monotonic()
        until(lambda: not trial.not_writing(healed_s), "writes after the repair")

    bed.acknowledged.update(*(each.acknowledged for each in trial.writers))
    for name in bed.hosts:
        until(lambda n=name: bed.acknowledged <= rows_on(bed.config, n), f"every write on {name}")
    assert not failures, "; ".join(failures)


@pytest.mark.soak
def test_store_leaves_a_leader_whose_syncs_are_slow_but_never_hang(bed_for):
    bed = bed_for("sqlite")
    delay_s = bed.config.lease_ttl_s / 5
    with Trial(bed, "leader", Fault(partial(bad_syncs, delay_s=delay_s), DISK)) as trial:
        trial.start_writer(trial.before.primary)
        with trial.fault.apply(bed, bed.hosts[trial.node]):
            failures = trial.observe(60)
        after = bed.wait_until_healthy()
    assert failures + trial.unexplained(after) == []
    assert after.store.leader != trial.node


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb"])
def test_agent_goes_on_reporting_a_frozen_disk(bed_for, engine):
    """A periodic task that writes from the event loop would silence the agent."""
    bed = bed_for(engine)
    node = bed.arrange().store.leader
    expected = f"{node}: its disk has failed: writes to it do not complete"
    with FAULTS["frozen_disk"].apply(bed, bed.hosts[node]):
        time.sleep(REFRESH_S + 2 * bed.config.lease_ttl_s)
        missing = bed.wait_for(lambda status: [] if expected in status.problems else [expected], 10)
    bed.wait_until_healthy()
    assert not missing
