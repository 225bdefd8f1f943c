"""Several local clusters whose nodes each have their own disk, and the faults that hit them."""

import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.integration.crash.dialects import DIALECTS
from tests.integration.crash.ledger import Ledger
from tests.integration.crash.logs import Logs
from tests.integration.crash.report import Report
from tests.integration.crash.schedule import Setup
from tests.integration.crash.testbed import WITHIN_S, Bed
from tests.power import Disk, cut_power

from primacy.local.cluster import Cluster
from primacy.local.group import Group, group_record
from primacy.local.options import ClusterOptions
from primacy.local.processes import node_parts, processes_under, send
from primacy.node.adapter import adapter_for

FAULTS = {"power-cut": 6, "kill-host": 2, "kill-database": 2, "kill-agent": 1}


class GroupBed(Bed):
    """A host is named after its cluster and its node, as in `s1.a`."""

    kind = ""
    promises_retries = False
    """The writer that cancels and retries its inserts needs connections to a single cluster."""

    def __init__(self, root: Path, server: str, setup: Setup, report: Report, lease_s: float):
        engine = server.partition("-")[0]
        self.root, self.server, self.setup, self.report = root, server, setup, report
        self.dialect = DIALECTS[engine]
        self.ledger = Ledger()
        self.logs = Logs({}, root / "logs")
        self.hosts: dict[str, tuple[Cluster, str]] = {}
        self.disks: dict[str, Disk] = {}
        self.lease_s = lease_s
        settings = {
            "cluster": {"lease_ttl_s": lease_s},
            "verify": {"every_s": 0},
            "router": {"processes": setup.router_processes},
            engine: self.dialect.settings(server, None),
        }
        self.options = ClusterOptions(
            engine=engine, nodes=3 if setup.shape.endswith("-of-three") else 1, settings=settings
        )
        topology = {"topology": "ring"} if setup.shape == "ring" else {}
        record = group_record(root / "group", self.kind, topology)
        self.group = Group(root / "group", record, timeout_s=WITHIN_S)

    @property
    def config(self):
        return self.group.first.config

    @property
    def config_path(self) -> Path:
        return self.group.first.config_path

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.callback(lambda: [disk.unmount() for disk in self.disks.values()])
            stack.callback(self.logs.follow)
            stack.callback(self.stop)
            try:
                self.prepare()
                yield
            except Exception as error:
                self.logs.note(f"FAILED: {error!r}")
                raise

    def prepare(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        self.group.close()
        send(processes_under(self.group.directory), signal.SIGKILL)

    def grow(self, count: int) -> None:
        """Create clusters, without starting them."""
        self.group.prepare(count, self.options)
        for name, member in self.group.members.items():
            for node in member.nodes:
                if (host := f"{name}.{node}") not in self.hosts:
                    self.hosts[host] = member, node
                    self.logs.state_dirs[host] = place = member.config.state_dir(node)
                    self.disks[host] = Disk(self.root / f"{host}.image", place)

    def watch(self) -> None:
        self.logs.follow()
        assert not self.logs.alarms, self.logs.alarms[0]
        for member in self.group.members.values():
            member.processes.check_agents()

    def output_of(self, member: Cluster, *arguments: str) -> subprocess.CompletedProcess:
        words = [sys.executable, "-m", "primacy.cli.main", *arguments, "--json"]
        words += ["--config", member.config_path]
        done = subprocess.run(words, capture_output=True, text=True, timeout=2 * WITHIN_S)
        self.logs.note(f"{' '.join(arguments)}: {' '.join((done.stdout + done.stderr).split())}")
        assert "Traceback" not in done.stderr, done.stderr
        return done

    # ---- faults

    def draw_victims(self, rng: random.Random) -> list[str]:
        """All hosts, those of one cluster, or the primaries of one or all clusters."""
        members = self.group.members
        names = list(members) if rng.random() < 0.35 else [rng.choice(list(members))]
        if rng.random() < 0.5:
            return [f"{name}.{members[name].primary}" for name in names]
        return [f"{name}.{node}" for name in names for node in members[name].nodes]

    def strike(self, victims: Sequence[str], under_way: Sequence[str], rng: random.Random) -> None:
        kind = rng.choices(list(FAULTS), list(FAULTS.values()))[0]
        self.say(f"  {kind} of {' '.join(victims)} during {', '.join(under_way) or 'commits'}")
        self.report.count("Faults", kind)
        for each in under_way:
            self.report.count("Crashes during work", each)
        if kind == "power-cut":
            self._cut_power(victims, keeps_journal=rng.random() < 0.5)
            return
        for member, node in map(self.hosts.get, victims):
            parts = node_parts(member.config.state_dir(node), node)
            if kind == "kill-host":
                member.kill(node)
            elif process := parts.get(kind.removeprefix("kill-")):
                send([process], signal.SIGKILL)
                if kind == "kill-agent":  # One that is just starting has no pid file.
                    member.processes.reap(node)

    def _cut_power(self, victims: Sequence[str], *, keeps_journal: bool) -> None:
        hosts = [self.hosts[each] for each in victims]
        cut_power(
            [self.disks[each] for each in victims],
            lambda: [it for member, node in hosts for it in member.processes.all_of(node)],
            keeps_journal=keeps_journal,
            while_stopped=self.logs.follow,
        )
        for host, (member, node) in zip(victims, hosts, strict=True):
            member.processes.reap(node)
            self.logs.forget(host)
            adapter_for(member.config).page(member.config, node).unlink(missing_ok=True)

    def recover(self, victims: Sequence[str], rng: random.Random) -> None:
        """In a third of the rounds, the victims are hit again while or just after they start."""
        time.sleep(rng.uniform(0, self.lease_s))
        self.boot()
        if rng.random() < 1 / 3:
            time.sleep(rng.uniform(1, 2 * self.lease_s))
            self.strike(victims, ["recovery"], rng)
            self.boot()
        for member in self.group.members.values():
            self.wait(member.wait_until_ready, f"{member.directory.name} heals")

    def boot(self) -> None:
        for member in self.group.members.values():
            member.start(wait=False)
