"""Scripted rounds, which cut the power at moments that chance does not reach.

A seed chooses among a script's moments and victims. Each script is named after its method.
"""

import re
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from copy import deepcopy
from datetime import UTC, datetime

import tomlkit
from tests.integration.crash.dialects import column
from tests.integration.crash.faults import Faults
from tests.integration.crash.schedule import Fault
from tests.integration.crash.testbed import WITHIN_S
from tests.integration.crash.work import RETRY_S, commit_row
from tests.integration.partial.clients import ERRORS
from tests.integration.partial.testbed import SPARE
from tests.integration.upgrade.support import NEWER, newer

from primacy.local.cluster import run_blocking
from primacy.security.bundles import issue_node

JOB_WITHIN_S = 3 * 2 * WITHIN_S
"""A job may have to restart each of three servers, and then wait for it to catch up."""
SCRIPTS = {
    "change_nodes": "three",
    "change_policy": "pair",
    "restore_in_place": "three",
    "upgrade": "three",
    "promote_and_return": "disaster",
}
"""The shape that each script needs."""
POLL_S = 0.02


def is_supported(name: str, server: str) -> bool:
    """Take the name of a script or a shape."""
    linked = {"sites": ("sqlite", "mariadb"), "sites-of-three": ("sqlite",)}
    engines = linked.get("sites" if name == "ring" else name)
    return server.startswith(engines) if engines else name != "upgrade" or server in NEWER


class Script(Faults):
    """Unlike `play`, a script starts the clients itself."""

    def change_nodes(self) -> None:
        """Add a node and remove it again. Each job must end by itself."""
        bed = self._bed
        table = bed.processes.new_node_table(SPARE)
        where = (f"{SPARE}={table['host']}", "--base-port", table["base_port"])
        with self._working():
            self._begin("node", "add", *where)
            bed.wait(lambda: SPARE in bed.cluster.config.nodes, "the new node is configured")
            self._reload()
            issue_node(bed.config, SPARE)
            bed.add_disk(SPARE)
            bed.disks[SPARE].sync()
            self.causes.reinitialised.add(SPARE)
            bed.start([SPARE])
            self._await(self._rng.choice([f"{SPARE} Clone", f"{SPARE} Follow"]))
            self._blink(self._rng.choice([[SPARE], *map(self._victims, ("primary", "all"))]))
            assert self._await_jobs("node") == {"done"}
            bed.wait_until_healed()
            self._begin("node", "remove", SPARE)
            bed.wait(lambda: len(self._jobs("node")) == 2, "the removal begins")
            bed.nodes.remove(SPARE)
            self._blink(self._victims(self._rng.choice(["primary", "all"])))
            assert self._await_jobs("node") == {"done"}
            run_blocking(bed.processes.shut_down([SPARE]))
            self._reload()
            assert SPARE not in bed.nodes, "the node was not removed"
        del bed.logs.state_dirs[SPARE]
        bed.logs.forget_removed(bed.disks[SPARE].place)
        bed.disks.pop(SPARE).close()

    def change_policy(self) -> None:
        """Writes go on without the replica, which then boots before the primary."""
        bed = self._bed
        primary, replica = self._victims("all")[:2]
        with self._working():
            self._cut([replica])
            if self._rng.random() < 0.5:
                self._follow_remedy()
            else:
                bed.run("durability", "set", "--acks", 0)
            self._go_on_without(replica)
            time.sleep(1)  # With acks = 0, the primary must have reported what the replica lacks.
            self._cut([primary])
            self._heal([primary], is_cut_off=True)
            self._await(f"{replica} Wait .*--accept-loss {primary}")
            time.sleep(self._lease_s)
            assert bed.view().primary is None, "the outdated replica was promoted"
            self._heal()
            self._wait_for_writes("writes resume on the former primary")
            self._begin("durability", "reset")
            bed.wait(lambda: bed.view().policy is None, "the policy is reset")
            self._blink(self._rng.choice([[primary], [replica], bed.nodes]))
            self._has_override = False

    def restore_in_place(self) -> None:
        """Go back to the round's beginning. What is acknowledged after the switch must remain."""
        bed = self._bed
        time.sleep(1.5)
        target, before = datetime.now(UTC), deepcopy((bed.ledger, bed.numbers))
        time.sleep(1.5)
        with self._working():
            self._pause()
        added = set(bed.ledger.tables) - set(before[0].tables)
        bed.ledger, bed.numbers = before
        self.causes.reinitialised.update(bed.nodes)
        self.causes.elections += 1
        with self._commands, self._committing_without(added):
            self._begin("restore", "--in-place", "--yes", "--to-time", f"{target:%F %T.%f} UTC")
            busy = self._await(self._rng.choice([" StopWrites", " Reseed", " Claim", " Clone"]))
            self._blink(self._rng.choice([[busy], bed.nodes]))
            assert self._await_jobs("restore") == {"done"}

    def upgrade(self) -> None:
        """A major upgrade either ends or returns to the old version, and loses nothing."""
        bed = self._bed
        is_rolling = bed.config.cluster.engine != "postgresql"
        moments = [" SwitchPrograms", " Start", " Claim"] if is_rolling else [" Convert", " Claim"]
        self.causes.elections += 2
        self.causes.reinitialised.update(() if is_rolling else bed.nodes)
        with self._working():
            programs = ("--bin-dir", newer(bed.server))
            # A prepared transaction blocks the upgrade until every node has committed it.
            bed.wait(lambda: "prepared" not in self._work.under_way, "no transaction is prepared")
            bed.wait(lambda: self._succeeds("upgrade", "--check", *programs), "the check passes")
            self._begin("upgrade", "--yes", *programs)
            busy = self._await(self._rng.choice(moments))
            self._blink(self._rng.choice([[busy], bed.nodes]))
            (state,) = self._await_jobs("upgrade")
            assert state == "done" or not is_rolling, "the upgrade has failed"
            bed.report.count("Upgrades", state)
            if state == "done" and not is_rolling:
                bed.run("upgrade", "--finish", "--yes")
            if state == "done":
                bed.server = NEWER[bed.server][0]

    def promote_and_return(self) -> None:
        """Promote the disaster-recovery site while the main one runs, and move back.

        A command that outlives the power cut may still be moving the primary. A second switchover
        would be refused meanwhile, so the script waits for the command's end.
        """
        bed = self._bed
        promote = ("promote", "--site", "far", "--yes")
        self.causes.elections += 4
        with self._working():
            promotion = self._begin(*promote)
            self._blink(self._rng.choice([[self._await("n4 Claim")], bed.nodes]))
            self._reload()
            bed.exit_code(promotion)
            bed.wait_until_healed()
            if bed.logs.primary != "n4":
                bed.run("switchover", "--to", "n4")
            self._pause()
            switchover = self._begin("switchover", "--to", "n1")
            self._blink(self._rng.choice([[self._await("n1 Claim")], bed.nodes]))
            bed.exit_code(switchover)
            bed.wait_until_healed()
            earlier = tomlkit.parse(bed.config_path.read_text())
            earlier["cluster"]["dr_site"] = "far"
            del earlier["cluster"]["preferred_site"]
            (path := bed.config_path.with_name("back.toml")).write_text(tomlkit.dumps(earlier))
            if bed.logs.primary == "n4":
                bed.run("switchover", "--to", "n1")
            bed.run("config", "apply", path)
            self._reload()

    # ---- the steps of a script

    @contextmanager
    def _working(self) -> Iterator[None]:
        with self._work.running(), self._commands:
            with self._work.busy():
                self._bed.wait(self._work.has_loaded, "a bulk load is acknowledged")
            self._work.expects_errors = True
            yield
            self._finish()

    def _pause(self) -> None:
        with self._work.busy():
            time.sleep(self._rng.uniform(0.2, 2))

    def _begin(self, *arguments: object) -> subprocess.Popen:
        self._bed.say(f"  primacy {' '.join(map(str, arguments))}")
        return self._commands.enter_context(self._bed.command(*arguments))

    def _succeeds(self, *arguments: object) -> bool:
        with self._bed.command(*arguments) as process:
            return self._bed.exit_code(process) == 0

    def _await(self, pattern: str) -> str:
        """Wait for a decision that matches "NODE ACTION REASON", and return its node."""
        decisions = self._bed.logs.decisions
        earlier, deadline_s = len(decisions), time.monotonic() + JOB_WITHIN_S
        while time.monotonic() < deadline_s:
            self._bed.watch()
            for each in decisions[earlier:]:
                if re.search(pattern, f"{each.node} {each.action} {each.reason}"):
                    self._bed.report.count("Moments reached", each.action)
                    return each.node
            time.sleep(POLL_S)
        raise AssertionError(f"no agent has decided {pattern!r}")

    def _cut(self, victims: Sequence[str]) -> None:
        with self._work.busy():
            time.sleep(0.02 * 2 ** self._rng.uniform(0, 6))
            self._strike(Fault("power-cut", "busy", "script"), list(victims))

    def _blink(self, victims: Sequence[str]) -> None:
        self._cut(victims)
        time.sleep(self._rng.uniform(0, self._lease_s))
        self._heal()

    def _jobs(self, kind: str) -> list[dict]:
        """While the store is down, the answer is an error."""
        jobs = self._bed.answer("jobs")
        return [each for each in jobs if each["kind"] == kind] if isinstance(jobs, list) else []

    def _await_jobs(self, kind: str) -> set[str]:
        """Return the states in which the jobs have ended. An agent resumes an interrupted one."""

        def ended() -> set[str]:
            states = {each["state"] for each in self._jobs(kind)}
            return set() if states & {"running", "interrupted"} else states

        return self._bed.wait(ended, "the job ends", JOB_WITHIN_S)

    def _reload(self) -> None:
        bed = self._bed
        bed.processes.reload()
        bed.config, bed.nodes = bed.cluster.config, bed.cluster.nodes

    @contextmanager
    def _committing_without(self, tables: set[str]) -> Iterator[None]:
        """Commit in the restored history alone, which lacks `tables`. A restore ends sessions."""
        bed, is_over = self._bed, threading.Event()

        def commit() -> None:
            while not is_over.wait(RETRY_S):
                with suppress(*ERRORS), bed.routed() as connection:
                    if not tables & set(column(connection, bed.dialect.tables)):
                        while not is_over.wait(POLL_S):
                            commit_row(bed, connection)

        with ThreadPoolExecutor(1) as thread:
            writer = thread.submit(commit)
            try:
                yield
            finally:
                is_over.set()
        writer.result()
