"""Carries out the faults of one round, and requires that writes resume where they must."""

import math
import random
import re
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from tests.integration.crash.explanations import Causes, Interruption, awaits_former
from tests.integration.crash.schedule import CRASHES, PHASES, STATEMENT_MOMENTS, Fault
from tests.integration.crash.testbed import Testbed
from tests.integration.crash.work import Work
from tests.integration.mariadb.relays import relay_of
from tests.power import Disk, cut_power

from primacy.local.cluster import run_blocking
from primacy.local.processes import node_parts, send
from primacy.runtime.processes import ProcessName

FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
NEXT_MARK_WITHIN_S = 5.0
"""How long a node takes to report what it has found in a crash since it was marked."""
FILE_END_WITHIN_S = 4.0
STATEMENT_WITHIN_S = 30.0
POLL_S = 0.005
REMEDY = re.compile(r"`primacy (durability set [^`]*)`")
RECOVERY_S = 75.0
"""What writes may take beyond the promised five leases: for servers to start and apply their logs,
and for clients to leave a dead host."""


@contextmanager
def frozen(disks: Iterable[Disk]) -> Iterator[None]:
    """A freeze first writes back what is dirty, so the disks begin it at the same time."""
    with ExitStack() as stack:

        def freeze(disk: Disk) -> None:
            disk.control(FIFREEZE)
            stack.callback(disk.control, FITHAW)

        with ThreadPoolExecutor() as threads:
            list(threads.map(freeze, disks))
        yield


class Faults:
    def __init__(self, bed: Testbed, work: Work, number: int) -> None:
        self.causes = Causes()
        self._bed = bed
        self._work = work
        self._rng = random.Random(f"{bed.setup.seed}/{number}/faults")
        self._lease_s = bed.config.lease_ttl_s
        self._first_primary = bed.logs.primary
        self._commands = ExitStack()
        self._reinits: list[subprocess.Popen] = []
        self._has_override = False
        self._killed_agents: list[tuple[Interruption, Sequence[str]]] = []
        self._cuts: list[Interruption] = []
        self._without_vote: set[str] = set()

    def play(self, first: Fault, second: Fault | None = None) -> None:
        bed = self._bed
        with self._commands:
            victims = self._victims(first.target)
            with self._work.busy():
                bed.wait(self._work.has_loaded, "a bulk load is acknowledged")
                time.sleep(self._rng.uniform(0.2, 3))
                self._strike(first, victims)
            if second is None or second.moment != "promotion":
                self._bring_back(first, victims, must_resume=True)
            if second is not None:
                self._play_second(second, victims)
            self._finish()
            for reinit in self._reinits:  # A second fault may make it fail, but not crash.
                assert bed.exit_code(reinit) == 0 or second is not None, "reinit has failed"

    def _finish(self) -> None:
        self._heal()
        self._wait_for_writes("writes resume with all nodes up")
        if len(self._bed.config.data_nodes) == 2:
            self._replace_marked_node()
        if self._has_override:
            self._bed.wait_until_healed()
            self._bed.run("durability", "reset")
        self.causes.log_bytes = self._work.log_bytes
        for each, killed in self._killed_agents:  # An agent is back once it has decided something.
            times_s = [
                min(
                    (
                        it.at_s
                        for it in self._bed.logs.decisions
                        if it.node == node and it.at_s > each.began_s
                    ),
                    default=math.inf,
                )
                for node in killed
            ]
            each.ended_s = max(times_s)

    def _play_second(self, fault: Fault, first_victims: Sequence[str]) -> None:
        logs = self._bed.logs
        candidates = self._bed.nodes if fault.moment == "promotion" else first_victims
        busy = self._wait_for_phase(fault.moment, candidates)
        if not busy:
            self._bed.report.count("Moments missed", fault.moment)
            return
        victims = [busy] if fault.target == "busy" else self._victims(fault.target)
        with self._work.busy():
            time.sleep(0.02 * 2 ** self._rng.uniform(0, 3 if fault.moment == "promotion" else 6))
            self._strike(fault, victims)
        # An election needs the absent node if another has lost its data or had no time to catch up.
        actions = [each.action for each in logs.decisions if each.action in ("Claim", "Open")]
        is_opening = actions[-1:] == ["Claim"]
        has_clone = any(each.action == "Clone" for each in logs.decisions)
        self._bring_back(fault, victims, must_resume=not (has_clone or is_opening))

    def _victims(self, target: str) -> list[str]:
        """The replicas are two other nodes, of which the first has data."""
        bed, primary = self._bed, self._bed.logs.primary
        others = [node for node in bed.nodes if node != primary]
        self._rng.shuffle(others)
        first = next(node for node in others if node in bed.config.data_nodes)
        others.sort(key=lambda node: node != first)
        groups = {"primary": [primary], "replica": others[:1], "replicas": others[:2]}
        groups["pair"] = [primary, others[0]]
        return groups.get(target, [primary, *others])

    # ---- moments

    def _wait_for_file_end(self, node: str) -> bool:
        bed = self._bed
        deadline_s = time.monotonic() + FILE_END_WITHIN_S
        with bed.direct(node) as connection:
            current_file = partial(bed.dialect.log_file, connection, bed.config.state_dir(node))
            first_file = current_file()
            while current_file() == first_file:
                if time.monotonic() > deadline_s:
                    return False
                time.sleep(POLL_S)
        return True

    def _wait_for_statement(self, moment: str) -> bool:
        """Wait for a result that is not checked yet, or for the staging table of a repair."""
        work, logs = self._work, self._bed.logs
        stage = logs.state_dirs[logs.primary] / "data/primacy/repair.ibd"
        is_reached = stage.exists if moment == "repair" else work.is_read_early.is_set
        work.is_read_early.clear()
        work.aim, deadline_s = moment, time.monotonic() + STATEMENT_WITHIN_S
        while not (has_come := is_reached()) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        work.aim = ""
        time.sleep(POLL_S * 2 ** self._rng.uniform(-1, 4))
        return has_come

    def _wait_for_moment(self, moment: str, node: str) -> bool:
        if moment in STATEMENT_MOMENTS:
            return self._wait_for_statement(moment)
        return moment != "file-end" or self._wait_for_file_end(node)

    def _wait_for_phase(self, phase: str, nodes: Sequence[str]) -> str:
        """Return the first of the nodes that enters the phase, or "" if none does."""
        decisions, actions = self._bed.logs.decisions, PHASES[phase]
        if phase in ("promotion", "rewind"):
            actions = actions[self._rng.randrange(len(actions)) :]
        earlier = len(decisions)
        deadline_s = time.monotonic() + 3 * self._lease_s
        while time.monotonic() < deadline_s:
            self._bed.watch()
            for each in decisions[earlier:]:
                if each.node in nodes and each.action in actions:
                    return each.node
            time.sleep(4 * POLL_S)
        return ""

    # ---- faults

    def _strike(self, fault: Fault, victims: Sequence[str]) -> None:
        bed = self._bed
        # Finding the processes takes longer than a moment lasts.
        doomed = self._processes(victims) if fault.kind in ("power-cut", "kill-host") else []
        is_reached = self._wait_for_moment(fault.moment, victims[0])
        self._work.expects_errors = True
        send(doomed, signal.SIGSTOP)
        bed.report.count("Moments reached" if is_reached else "Moments missed", fault.moment)
        self._record(fault, victims)
        if fault.kind in ("kill-database", "kill-agent", "kill-guard", "kill-router"):
            self._kill_part(victims, fault.kind.removeprefix("kill-"))
        else:
            getattr(self, f"_{fault.kind.replace('-', '_')}")(victims)
        if fault.exchanges_addresses:
            bed.processes.network.exchange(*victims)
            bed.report.count("Faults", "exchange of addresses")
        bed.logs.follow()

    def _record(self, fault: Fault, victims: Sequence[str]) -> None:
        bed, causes = self._bed, self.causes
        under_way = sorted(set(self._work.under_way))
        bed.logs.follow()
        actions = {each.node: each.action for each in bed.logs.decisions}
        bed.say(f"  {fault.kind} of {' '.join(victims)} during {', '.join(under_way) or 'commits'}")
        bed.report.count("Faults", fault.kind)
        if fault.kind in CRASHES:
            for kind in under_way:
                bed.report.count("Crashes during work", kind)
            for action in set(actions.values()) - {"Wait"}:
                bed.report.count("Crashes during an agent's action", action)
        causes.interrupted |= {node for node, it in actions.items() if it in ("Rewind", "Clone")}
        if fault.kind not in ("kill-router", "reinit", "stall-disks"):
            self._record_outage(fault.kind, victims)
        elif fault.kind == "stall-disks" and bed.config.store.url:
            causes.stalled.update(victims)
            causes.elections += 1

    def _record_outage(self, kind: str, victims: Sequence[str]) -> None:
        causes, config, primary = self.causes, self._bed.config, self._bed.logs.primary
        if kind != "kill-agent":
            causes.stopped = dict.fromkeys(victims, time.time()) | causes.stopped
        stops_votes = ["power-cut", "kill-host", "cut-links"]
        if not config.store.url:
            stops_votes += ["clean-restart", "kill-agent", "rolling-restart"]
        self._without_vote |= set(victims) if kind in stops_votes else set()
        voters = set(config.voters)
        ends_majority = 2 * len(voters & self._without_vote) >= len(voters)
        if causes.elections or self._cuts or self._killed_agents:
            causes.elections += 1  # The fault may have interrupted an election.
        elif primary not in victims and not ends_majority:
            return
        elif kind in ("kill-agent", "cut-links"):
            causes.interruptions.append(interruption := Interruption(primary, time.time()))
            if kind == "cut-links":
                self._cuts.append(interruption)
            else:
                self._killed_agents.append((interruption, victims))
            return
        else:
            causes.elections += 1
        causes.fenced |= {primary} if ends_majority else set()

    def _processes(self, nodes: Sequence[str]) -> list[ProcessName]:
        sources = (self._bed.processes.all_of, self._bed.etcd.processes)
        return [each for node in nodes for source in sources for each in source(node)]

    def _kill_part(self, victims: Sequence[str], part: str) -> None:
        for node in victims:
            state_dir = self._bed.config.state_dir(node)
            is_database = part == "database" and node in self._bed.config.data_nodes
            relay = relay_of(state_dir) if is_database else None
            if relay is not None and self._rng.random() < 0.5:
                self._bed.report.count("Faults", "kill-database by killing its relay")
                send([relay], signal.SIGKILL)
            elif process := node_parts(state_dir, node).get(part):
                send([process], signal.SIGKILL)
            if part == "agent":
                self._bed.processes.reap(node)

    def _kill_host(self, victims: Sequence[str]) -> None:
        for node in victims:
            self._bed.cluster.kill(node)
            self._bed.etcd.kill(node)

    def _power_cut(self, victims: Sequence[str]) -> None:
        bed = self._bed
        self._isolate(victims)  # A host without power does not close its connections.
        cut_power(
            [
                each[node]
                for each in (bed.disks, bed.etcd.disks)
                for node in victims
                if node in each
            ],
            partial(self._processes, victims),
            keeps_journal=self._rng.random() < 0.5,
            while_stopped=bed.logs.follow,
        )
        for node in victims:
            bed.processes.reap(node)
            bed.logs.forget(node)
            bed.etcd.kill(node)
            if node in bed.config.data_nodes:
                bed.adapter.page(bed.config, node).unlink(missing_ok=True)

    def _isolate(self, victims: Sequence[str]) -> None:
        for node in victims:
            for other in set(self._bed.nodes) - set(victims):
                self._bed.processes.network.cut(node, other)
                self._bed.processes.network.cut(other, node)

    def _cut_links(self, victims: Sequence[str]) -> None:
        for node in victims:
            self._isolate([node])
        time.sleep(self._rng.uniform(0.2, 1.5) * self._lease_s)

    def _stall_disks(self, victims: Sequence[str]) -> None:
        with frozen(self._bed.disks[node] for node in victims):
            time.sleep(self._rng.uniform(1, 10))

    def _clean_restart(self, victims: Sequence[str]) -> None:
        run_blocking(self._bed.processes.shut_down(victims))

    def _switchover(self, _victims: Sequence[str]) -> None:
        self._request("switchover")

    def _rolling_restart(self, _victims: Sequence[str]) -> None:
        if self._needs(self._bed.logs.primary):
            self._bed.run("durability", "set", "--on-timeout", "degrade")
            self._has_override = True
        self._request("restart", "--rolling", "--databases")

    def _reinit(self, victims: Sequence[str]) -> None:
        self.causes.reinitialised.update(victims)
        if self._needs(victims[0]):
            self._bed.run("durability", "set", "--on-timeout", "degrade")
            self._has_override = True
        self._reinits.append(
            self._commands.enter_context(self._bed.command("reinit", "--yes", *victims))
        )

    def _request(self, *arguments: str) -> None:
        """Bulk work may be a good reason to refuse. The request must succeed after it."""
        bed = self._bed
        with bed.command(*arguments) as process:
            with self._work.busy():
                time.sleep(self._rng.uniform(2, 6))
            is_refused = bed.exit_code(process) != 0
        bed.report.count("Requests refused" if is_refused else "Requests", arguments[0])
        if is_refused:
            bed.wait(lambda: not self._work.under_way, "the bulk work ends")
            bed.wait_until_healed()
            self.causes.elections += arguments[0] == "restart"  # It may have switched over.
            bed.run(*arguments)

    # ---- healing

    def _heal(self, away: Sequence[str] = (), *, is_cut_off: bool = False) -> None:
        self._bed.processes.network.heal()
        if is_cut_off:
            self._isolate(away)
        if not away:
            for each in self._cuts:
                each.ended_s = min(each.ended_s, time.time())
        self._bed.start(node for node in self._bed.nodes if node not in away)

    def _bring_back(self, fault: Fault, victims: Sequence[str], *, must_resume: bool) -> None:
        if fault.stays_away:
            away = victims[0]
            self._heal([away], is_cut_off=fault.kind in ("power-cut", "cut-links"))
            is_serving = fault.kind in ("kill-agent", "kill-router", "kill-guard", "kill-database")
            # Replicas that are copied anew cannot take over.
            must_resume &= not (self._bed.logs.may_differ and self._has_led(away))
            if must_resume and not self._needs(away):
                self._go_on_without(away)
            elif must_resume and not is_serving and self._rng.random() < 0.5:
                self._follow_remedy(away)
                self._go_on_without(away)
            else:
                time.sleep(2 * self._lease_s)
            self._bed.say(f"  {away} returns")
        self._heal()

    def _needs(self, node: str) -> bool:
        """Whether the policy blocks writes while this node is away."""
        config = self._bed.config
        may_degrade = self._has_override or config.durability.on_timeout == "degrade"
        return len(config.data_nodes) == 2 and node in config.data_nodes and not may_degrade

    def _has_led(self, node: str) -> bool:
        """Whether the node has been primary in this round."""
        return node == self._first_primary or any(
            each[:2] == (node, "Open") for each in self._bed.logs.decisions
        )

    def _is_awaited(self, away: str) -> bool:
        """Whether no member that has the most log can take over, for lack of a check by `away`."""
        bed = self._bed
        latest = {each.node: each for each in bed.logs.decisions}
        unanswered = self._work.unanswered
        waiting = {node for node, it in latest.items() if awaits_former(it, away, unanswered)}
        if not waiting or (view := bed.view()).primary is not None:
            return False
        members = {each.node for each in view.durability.members} or set(bed.nodes) - {away}
        seals = [
            each
            for each in view.seals.values()
            if each.node in members and not bed.config.node(each.node).never_promote
        ]
        newest = max((each.received for each in seals), default=None)
        return bool(seals) and all(it.node in waiting for it in seals if it.received == newest)

    def _follow_remedy(self, away: str = "") -> None:
        def remedy():
            return REMEDY.search(str(self._bed.answer("status")["findings"]))

        what = "status says how writes can go on"
        found = self._bed.wait(lambda: remedy() or self._is_awaited(away), what)
        if found is True:
            return
        self._bed.run(*found[1].split())
        self._bed.report.count("Checks passed", "the remedy for blocked writes")
        self._has_override = True

    def _replace_marked_node(self) -> None:
        """A pair leaves that to the operator. An unexplained mark has raised an alarm by now."""
        bed = self._bed
        bed.wait_until_healed(but_for_marks=True)
        dismissed = []
        while set(marks := bed.view().suspects) >= set(bed.config.data_nodes):
            # A copy of a marked primary inherits the mark, and then neither node can take over. The
            # operator vouches for the primary, whose data the round's checks still examine.
            primary = bed.logs.primary
            assert marks[primary].detail not in dismissed, "a dismissed mark has come back"
            dismissed.append(marks[primary].detail)
            bed.run("diverged", "dismiss", primary)
            time.sleep(NEXT_MARK_WITHIN_S)
            bed.report.count("Checks passed", "the remedy for a pair without an intact node")
        for node in bed.view().suspects:
            bed.wait(lambda node=node: bed.logs.primary != node, f"{node} hands over")
            self._follow_remedy()
            assert f"`primacy reinit {node} --yes`" in str(bed.answer("status")["findings"])
            self.causes.reinitialised.add(node)
            bed.run("reinit", node, "--yes")

    def _go_on_without(self, away: str) -> None:
        """A primary that has degraded to no replica must not be replaced.

        Nor must one that alone has the result of a statement.
        """
        bed = self._bed
        record = bed.wait(lambda: bed.view().durability, "the store answers")
        if record.is_degraded and record.primary.node == away:
            time.sleep(2 * self._lease_s)
            return
        if not self._wait_for_writes(f"writes resume without {away}", away):
            bed.say(f"  no replica is checked, so they wait for {away}")
            bed.report.count("Checks passed", "no failover to an unchecked replica")
            return
        bed.report.count("Checks passed", "writes resumed before a victim's return")
        with self._work.busy():
            time.sleep(self._rng.uniform(0, 3))

    def _wait_for_writes(self, what: str, away: str = "") -> bool:
        """Return False if the cluster rightly waits for the node that is away."""
        since_s = time.monotonic()
        within_s = 5 * self._lease_s + RECOVERY_S

        def has_resumed() -> bool:
            return self._work.newest_sent_s > since_s

        self._bed.wait(lambda: has_resumed() or self._is_awaited(away), what, within_s)
        if has_resumed():
            self._bed.say(f"  {what} after {time.monotonic() - since_s:.1f} s")
        return has_resumed()
