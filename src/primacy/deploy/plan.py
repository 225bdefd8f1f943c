"""Decides from a host's facts what stands in the way of a deployment, and what is left to do.

The `Goal` is what the administrator's machine asks for, and `Facts` are what was found on one host.
`plan_hosts` compares them without any I/O. A plan has only the steps that are still missing, so a
repeated deployment continues an interrupted one.

An *installation* is a Python environment with one release of primacy. To *switch* a node is to
restart it from another installation. A *series* is a major version of the database.

Each `_plan_` function adds its steps to the host's plan, and yields what only the administrator can
remedy.

A node's *service* is its pair of systemd units, for the agent and the guard. Its *bundle* is its
configuration and keys, and the *seed* is the initial data from `primacy init --from`.
"""

import fnmatch
import statistics
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import msgspec

from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.policy import Policy
from primacy.config import Config
from primacy.config.durability import UNASKED, WAIT_S
from primacy.config.loader import CONFIG_NAME
from primacy.config.named_files import NamedFile
from primacy.deploy.differences import Differences
from primacy.deploy.facts import Facts, FileState, Installation, ServerProgram, Service
from primacy.deploy.files import FilePlan, plan_files
from primacy.deploy.remote import PYTHON_VERSION, PYTHONS, RELEASES, numbers_in
from primacy.deploy.servers import Needs
from primacy.health.doctor.checks import CLOCK_SKEW_MAX_S
from primacy.runtime.features import Level

PROGRAM_BYTES = 500 << 20
DATA_BYTES_MIN = 1 << 30
INSTALL_PACKAGES = "Add --install-packages, or run: apt-get install --no-install-recommends"
UV_INSTALL = f"uv python install --no-bin --install-dir {PYTHONS} {PYTHON_VERSION}"

Mode = Literal["deploy", "rollback", "uninstall"]
REINIT = (
    "With that release, run `primacy reinit` for each replica. Then repeat this with --force; see"
    " docs/upgrade-notes.md."
)


@dataclass(frozen=True, slots=True)
class Obstacle:
    host: str
    problem: str
    remedy: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """What the administrator's machine knows and asks for."""

    config: Config
    # The contents of the configuration file.
    text: str
    secret_digest: str
    # The release that runs this command.
    installation: Installation
    # The programs, packages and system user that the host of a data node must have.
    needs: Needs
    # The distribution's own systemd units of the database.
    server_units: tuple[str, ...] = ()
    mode: Mode = "deploy"
    only: frozenset[str] = frozenset()
    """The nodes that `node add` or `node replace` sets up. Empty for the whole cluster."""
    force: bool = False
    may_install_packages: bool = False
    archives: Sequence[str] | None = None
    """The names of the archives in the wheelhouse, or None without a wheelhouse."""
    seed_bytes: int | None = None
    """The size of the data from `init --from`, if this machine has it."""
    # The files to which the configuration refers.
    named_files: Sequence[NamedFile] = ()
    files: Mapping[str, FileState] = field(default_factory=dict)
    """Those of them that this machine has, and the configuration file."""
    differences: Differences = field(default_factory=lambda: Differences(text=""))

    def nodes_on(self, host: str) -> list[str]:
        return [name for name in self.config.members if self.config.node(name).host == host]

    def wanted_on(self, host: str) -> list[str]:
        """Return the host's nodes that this command sets up."""
        return [name for name in self.nodes_on(host) if name in self.only or not self.only]

    def installation_on(self, facts: Facts) -> Installation:
        """Return this release's installation, with the path that it has or will have on a host."""
        if not facts.release_name:
            return self.installation
        python = str(RELEASES / facts.release_name / "bin/python")
        return msgspec.structs.replace(self.installation, python=python)

    def service_name(self, node: str) -> str:
        return f"primacy-{self.config.cluster.name}-{node}"


@dataclass(slots=True, kw_only=True)
class HostPlan:
    """The steps that are missing on one host, in their order.

    `user` is a system user to create. `masks` are the distribution's own units of the database, and
    `profile` is an AppArmor profile to extend. `starts`, `switches` and `removes` give each node
    with the installation that is to be used.
    """

    packages: list[str] = field(default_factory=list)
    user: str = ""
    installs_python: bool = False
    python_archive: str = ""
    """The file in the wheelhouse from which Python comes. Without one, uv downloads it."""
    installs: bool = False
    bundles: list[str] = field(default_factory=list)
    """The nodes whose configuration and keys the host lacks."""
    restores_config: bool = False
    files: FilePlan = field(default_factory=FilePlan)
    seeds: bool = False
    masks: tuple[str, ...] = ()
    profile: str = ""
    starts: dict[str, Installation] = field(default_factory=dict)
    switches: dict[str, Installation] = field(default_factory=dict)
    updates_config: bool = False
    broken: list[str] = field(default_factory=list)
    """The nodes whose installation no longer works."""
    removes: dict[str, Installation] = field(default_factory=dict)
    removes_program: bool = False
    stops: list[str] = field(default_factory=list)
    """The nodes that cannot be upgraded while the cluster serves."""

    @property
    def restarts_with_config(self) -> bool:
        """Whether the new file comes with the upgrade, since the old release may refuse it."""
        return self.updates_config and bool(self.switches or self.stops)

    def steps(self, goal: Goal) -> list[str]:
        """Describe the plan for the administrator, one phrase for each step."""
        verb = "upgrade" if goal.mode == "deploy" else "return"
        outage = ", which stops the database briefly" if len(goal.config.data_nodes) < 2 else ""
        steps = [
            self.packages and f"install the packages {', '.join(self.packages)}",
            self.user and f"create the system user {self.user}",
            self.installs_python and f"install Python {PYTHON_VERSION} in {PYTHONS}",
            self.installs and f"install primacy {goal.installation.release}",
            *(f"copy the configuration and keys of {node}" for node in self.bundles),
            self.restores_config and f"restore {CONFIG_NAME}",
            *(f"copy {name}" for name in self.files.copies if not self.bundles),
            self.seeds and "copy the initial data",
            self.masks and f"mask {' and '.join(self.masks)}",
            self.profile and f"add the state directory to the AppArmor profile {self.profile}",
            *(f"stop {node} with all other nodes, for the upgrade" for node in self.stops),
            *(f"start {node}" for node in self.starts),
            *(
                f"replace the broken installation of {node}{outage}"
                if node in self.broken
                else f"{verb} {node} to {to.release}{outage}"
                for node, to in self.switches.items()
            ),
            self.updates_config and f"update {CONFIG_NAME}",
            *(f"stop {node} and remove its units" for node in self.removes),
            self.removes_program and "remove the program",
        ]
        return [each for each in steps if isinstance(each, str) and each]


def plan_hosts(
    goal: Goal, facts: Mapping[str, Facts]
) -> tuple[dict[str, HostPlan], list[Obstacle]]:
    """Return the plan of each host, and all obstacles other than those of the network."""
    plans: dict[str, HostPlan] = {}
    obstacles: list[Obstacle] = []
    for host, host_facts in facts.items():
        plan = plans[host] = HostPlan()
        problems = list(_check_ownership(goal, host, host_facts)) if goal.wanted_on(host) else []
        if problems:
            pass  # What else the host lacks would only distract from this.
        elif goal.mode == "uninstall":
            problems += _plan_uninstall(goal, host, host_facts, plan)
        elif goal.mode == "rollback":
            problems += _plan_rollback(goal, host, facts, plan)
        else:
            problems += _check_no_downgrade(goal, host, host_facts)
            if goal.wanted_on(host):
                _plan_nodes(goal, host, host_facts, plan)
                problems += _plan_prerequisites(goal, host, host_facts, plan)
                problems += _plan_files(goal, host, facts, plan)
                problems += _plan_seed(goal, host, facts, plan)
                problems += _check_disk_space(goal, host_facts, plan)
                problems += _check_config_file(goal, host, facts)
        obstacles += [Obstacle(host, *each) for each in problems]
    if goal.mode == "deploy":
        obstacles += [*_check_clocks(facts), *_check_versions(goal, facts)]
        obstacles += _check_durability(goal, facts)
        obstacles += _plan_stopped_upgrade(goal, facts, plans)
    return plans, obstacles


def host_is_down(goal: Goal, obstacle: Obstacle, facts: Mapping[str, Facts]) -> Obstacle:
    """Add to the remedy how a running cluster goes on without a host that does not answer."""
    if goal.only or not any(each.services for each in facts.values()):
        return obstacle
    node = goal.nodes_on(obstacle.host)[0]
    command = f"replace {node}=NEW_HOST --deploy" if goal.mode == "deploy" else f"remove {node}"
    remedy = f"{obstacle.remedy} If the host is lost, run `primacy node {command}` first."
    return replace(obstacle, remedy=remedy)


_Problems = Iterator[tuple[str, str]]
"""Problems, each with its remedy."""


def _service(goal: Goal, facts: Facts, node: str) -> Service | None:
    return facts.services.get(goal.service_name(node))


def _cluster_table(text: str) -> dict[str, Any]:
    try:
        table = tomllib.loads(text).get("cluster")
    except tomllib.TOMLDecodeError:
        return {}
    return table if isinstance(table, dict) else {}


def _check_ownership(goal: Goal, host: str, facts: Facts) -> _Problems:
    """Find what belongs to another cluster or node, including a cluster of the same name."""
    cluster = goal.config.cluster
    host_cluster = _cluster_table(facts.config_text)
    directory = facts.config_path.rpartition("/")[0]
    has_other_secret = facts.secret_digest not in ("", goal.secret_digest)
    host_identity = (host_cluster.get("name"), host_cluster.get("id", ""))
    if facts.config_text and not host_cluster:
        yield f"{facts.config_path} is not a valid file", "Repair it, or copy another host's."
    elif has_other_secret or (host_cluster and host_identity != (cluster.name, cluster.id)):
        name = host_cluster.get("name", cluster.name)
        which = "another cluster of the same name" if name == cluster.name else f"cluster {name}"
        yield (
            f"{directory} belongs to {which}",
            "Use another host. If that cluster is no longer needed, uninstall it, and move this"
            " directory and its data away.",
        )
    elif others := facts.services.keys() - set(map(goal.service_name, goal.nodes_on(host))):
        yield (
            f"it has the units of another node: {', '.join(sorted(others))}",
            "Check the SSH destination, or remove them there with `primacy service uninstall`.",
        )
    elif not host_cluster and goal.mode == "deploy":
        for node in (name for name in goal.wanted_on(host) if facts.disks[name].has_state):
            yield (
                f"{goal.config.state_dir(node)} has data, but there is no {facts.config_path}",
                f"If the data is this node's, copy {cluster.secret_file} from here into"
                f" {directory} with mode 600, and run `primacy deploy`. Otherwise move it away.",
            )


def _check_no_downgrade(goal: Goal, host: str, facts: Facts) -> _Problems:
    ours = goal.installation
    for node in goal.nodes_on(host):
        service = _service(goal, facts, node)
        theirs = service and service.installation
        # `age` is a sort key, which is greater for the newer release.
        if (theirs and theirs.age > ours.age) or facts.disks[node].level > ours.level:
            newer = f"release {theirs.release}" if theirs else "a newer release"
            yield (
                f"{node} has {newer}, and this command is of the older release {ours.release}",
                "Use the newer primacy. Its `primacy deploy --rollback` undoes an upgrade.",
            )


def _plan_nodes(goal: Goal, host: str, facts: Facts, plan: HostPlan) -> None:
    """Plan the installation, and the bundle, start and switch of each node.

    A stopped node starts from its present installation if that works, and is switched afterwards.
    """
    new_installation = goal.installation_on(facts)
    plan.installs = not facts.has_release
    plan.restores_config = facts.is_config_lost
    for node in goal.wanted_on(host):
        has_keys = facts.disks[node].has_certificate or goal.config.tls.mode == "off"
        if not (facts.config_text and has_keys):
            plan.bundles.append(node)
        service = _service(goal, facts, node)
        old_installation = (service and service.installation) or new_installation
        if service is None or not service.is_active:
            plan.starts[node] = old_installation  # An upgrade needs a running cluster.
        if service and service.installation is None:
            plan.broken.append(node)
        if service is None and goal.config.node(node).database:
            plan.masks = goal.server_units
            plan.profile = facts.server.profile if facts.server else ""
        if service and service.installation != new_installation and not goal.only:
            is_started_anew = not service.is_active and old_installation == new_installation
            if not is_started_anew:
                plan.switches[node] = new_installation


def _plan_stopped_upgrade(
    goal: Goal, facts: Mapping[str, Facts], plans: Mapping[str, HostPlan]
) -> Iterator[Obstacle]:
    """Turn the switches into a stop and a start of all nodes, unless the level is that of 0.8.0."""
    level = max((disk.level for each in facts.values() for disk in each.disks.values()), default=0)
    if not 0 < level < Level.V9:
        return
    for host, plan in plans.items():
        for node in plan.switches:
            service = _service(goal, facts[host], node)
            old = service.installation if service else None
            may_lack_rows = old is not None and old.age[0] <= (0, 5, 0)
            if may_lack_rows and goal.config.cluster.engine == "mariadb" and not goal.force:
                yield Obstacle(host, f"release 0.5.0 can have skipped rows on {node}", REINIT)
        plan.stops += plan.switches
        plan.starts |= plan.switches
        plan.switches = {}


def _plan_files(goal: Goal, host: str, facts: Mapping[str, Facts], plan: HostPlan) -> _Problems:
    plan.files = plan_files(goal.named_files, goal.files, facts[host])
    plan.updates_config = host in goal.differences.hosts
    if any(goal.config.node(node).database for node in goal.nodes_on(host)):
        for file in plan.files.missing:
            if file.key != "sqlite.extensions":  # SQLite adds a suffix to their names.
                yield (
                    f"it lacks {file.name}, which {file.key} names",
                    "Hidden files and primacy's own keys are never copied. Use another name."
                    if file.is_reserved
                    else "Put the file beside the configuration here, and give its relative path.",
                )


def _plan_prerequisites(goal: Goal, host: str, facts: Facts, plan: HostPlan) -> _Problems:
    """Check for systemd, Python, the database's programs and its system user.

    The server's version is checked only on a host that gets a new data node.
    """
    needs = goal.needs
    if not facts.has_systemd:
        yield "systemd is not running", "Deploy by hand, under another supervisor."
    yield from _plan_python(goal, facts, plan)
    new_nodes = [node for node in goal.wanted_on(host) if not facts.disks[node].has_state]
    needs_server = any(goal.config.node(node).database for node in new_nodes)
    disks = (facts.disks[node] for node in goal.wanted_on(host))
    has_data = any(disk.series and disk.series == needs.series for disk in disks)
    missing = facts.missing if needs_server or has_data else ()
    missing_programs = [each for each in missing if each in needs.programs]
    if needs_server and facts.server is not None:
        missing_programs += facts.server.lacks
        series = needs.series_of(facts.server.version)
        # An empty series is unknown, or the cluster has no data yet, so there is no conflict.
        if not (needs.series and series) or series == needs.series:
            yield from _unusable_server(needs, facts.server)
        elif needs.has_versioned_packages:
            # The first program is the server. Its package brings the right version.
            missing_programs.append(next(iter(needs.programs)))
        else:
            yield (
                f"{facts.server.path} is of version {series}, and the cluster runs {needs.series}",
                f"Install version {needs.series} there, or first run `primacy upgrade`.",
            )
    if missing_programs:
        rpm_packages = needs.rpm_packages if facts.has_dnf else ()
        packages = needs.packages if facts.has_apt else rpm_packages
        yield from _plan_packages(goal, facts, plan, ", ".join(missing_programs), packages)
    elif needs.user in missing and goal.config.engine.is_builtin:
        plan.user = needs.user
    elif needs.user in missing:
        yield f"there is no user {needs.user}", "Create it with useradd --system."


def _plan_python(goal: Goal, facts: Facts, plan: HostPlan) -> _Problems:
    """Plan a Python for primacy alone, if an installation needs one and the host has none."""
    if facts.python or not plan.installs:
        return
    problem = f"not installed: Python {PYTHON_VERSION}"
    plan.installs_python = True
    if goal.archives is not None:
        pattern = f"cpython-{PYTHON_VERSION}.*-{facts.processor}-*linux-gnu-install_only*.tar.gz"
        archives = fnmatch.filter(goal.archives, pattern)
        plan.python_archive = max(archives, key=numbers_in, default="")
        if not plan.python_archive:
            yield (
                f"{problem}, and the wheelhouse has no {pattern}",
                "Put that archive there, and use --install-packages. This command lists its URL:"
                " uv python list --only-downloads --all-platforms --all-arches --show-urls"
                f" {PYTHON_VERSION}",
            )
        elif not goal.may_install_packages:
            yield problem, f"Add --install-packages, which unpacks {plan.python_archive} there."
    elif not goal.may_install_packages:
        yield problem, f"Add --install-packages, or run as root: {UV_INSTALL}"
    elif not facts.has_venv:
        packages = ["python3-venv"] if facts.has_apt else []
        yield from _plan_packages(goal, facts, plan, "Python's venv module", packages)


def _unusable_server(needs: Needs, server: ServerProgram) -> _Problems:
    if server.error:
        yield f"{needs.user} cannot run the server: {server.error}", "Repair its installation."
    elif reason := needs.version_problem(server.version):
        problem, _, remedy = reason.partition(". ")
        yield f"{server.path}: {problem}", remedy


def _plan_packages(
    goal: Goal, facts: Facts, plan: HostPlan, what: str, packages: Sequence[str]
) -> _Problems:
    """Plan or request the installation of `what`, which comes with `packages`."""
    if not packages:
        yield f"not installed: {what}", "Install it on this host."
    elif not facts.has_apt:
        yield f"not installed: {what}", f"Run: dnf install {' '.join(packages)}"
    elif goal.may_install_packages:
        plan.packages += packages
    else:
        yield f"not installed: {what}", f"{INSTALL_PACKAGES} {' '.join(packages)}"


def _plan_seed(goal: Goal, host: str, facts: Mapping[str, Facts], plan: HostPlan) -> _Problems:
    """Only a cluster that has never run gets the initial data."""
    config = goal.config
    if config.seed_path is None or has_run(facts) or goal.only or facts[host].has_seed:
        return
    if config.node(Policy(data_nodes=config.candidates).first_primary).host == host:
        plan.seeds = True
        if goal.seed_bytes is None:
            yield f"it needs {config.seed_path}, which is gone", "Put it back."


def _check_disk_space(goal: Goal, facts: Facts, plan: HostPlan) -> _Problems:
    places = [("/opt", facts.free_bytes, PROGRAM_BYTES)] if plan.installs else []
    for node in (name for name in plan.starts if not facts.disks[name].has_state):
        # The initial data is uploaded, and then copied into the data directory.
        data_bytes = 2 * (goal.seed_bytes or 0) if goal.config.node(node).database else 0
        free_bytes = facts.disks[node].free_bytes
        places.append((str(goal.config.state_dir(node)), free_bytes, DATA_BYTES_MIN + data_bytes))
    for place, free_bytes, needed_bytes in places:
        if free_bytes < needed_bytes:
            yield (
                f"{place} has {free_bytes >> 20} MiB free, and needs {needed_bytes >> 20} MiB",
                "Free some space, or mount a larger disk there.",
            )


def _check_config_file(goal: Goal, host: str, facts: Mapping[str, Facts]) -> _Problems:
    """Refuse a file that cannot be applied, or that a host would get before the others."""
    differences = goal.differences
    if differences.hosts[:1] == (host,):
        yield from differences.refused
    needs_file = facts[host].is_config_lost or not facts[host].config_text
    is_joining = set(goal.nodes_on(host)) <= set(differences.nodes("add"))
    if needs_file and differences.hosts and not is_joining:
        yield (
            f"it would get another configuration file than {', '.join(sorted(differences.hosts))}",
            "Deploy their file first, which `primacy config fetch` gets, and then your changes.",
        )


def _plan_rollback(goal: Goal, host: str, facts: Mapping[str, Facts], plan: HostPlan) -> _Problems:
    """Switch the nodes of this release back, if their previous one supports the feature level."""
    level = max(disk.level for each in facts.values() for disk in each.disks.values())
    was_upgraded = any(
        each.previous for host_facts in facts.values() for each in host_facts.services.values()
    )
    for node in goal.nodes_on(host):
        service = _service(goal, facts[host], node)
        if service is None or service.installation != goal.installation_on(facts[host]):
            continue
        if service.previous is None:
            yield (
                f"{node} has no previous installation",
                f"Remove it with `primacy node remove {node}` first, or keep this release."
                if was_upgraded
                else "Keep this release. --rollback only undoes an upgrade by `primacy deploy`.",
            )
        elif service.previous.level < level:
            yield (
                f"the cluster is at feature level {level}, and the previous release of {node},"
                f" {service.previous.release}, supports only level {service.previous.level}",
                "Keep this release, or restore an earlier backup into a new cluster.",
            )
        else:
            plan.switches[node] = service.previous


def _plan_uninstall(goal: Goal, host: str, facts: Facts, plan: HostPlan) -> _Problems:
    plan.removes_program = facts.has_program
    for node in goal.nodes_on(host):
        if (service := _service(goal, facts, node)) is None:
            continue
        if service.installation is None:
            yield f"the program of {node} is broken", "Run `primacy deploy` first."
        else:
            plan.removes[node] = service.installation


def has_run(facts: Mapping[str, Facts]) -> bool:
    """Whether any node has files in its state directory."""
    return any(disk.has_state for each in facts.values() for disk in each.disks.values())


def _check_versions(goal: Goal, facts: Mapping[str, Facts]) -> Iterator[Obstacle]:
    """The data must have the file's major version, and that of a new cluster a single one."""
    named, series = goal.config.cluster.server_version, goal.needs.series
    if named and named != series and not goal.only:
        yield Obstacle(
            next(iter(facts), ""),
            f"cluster.server_version is {named}, and the cluster's data has version {series}",
            "Correct the file. Only `primacy upgrade` changes the version of the data.",
        )
    if goal.needs.series or has_run(facts):
        return
    data_hosts = {goal.config.node(node).host for node in goal.config.data_nodes}
    versions = {
        host: goal.needs.series_of(each.server.version)
        for host, each in facts.items()
        if host in data_hosts and each.server and each.server.version
    }
    for host, series in versions.items():
        if series != (usual := statistics.mode(versions.values())):
            yield Obstacle(
                host,
                f"its database server is of version {series}, and another host's of {usual}",
                "Install the same major version on all hosts. If a host has several, name the"
                " programs in the configuration.",
            )


def _check_durability(goal: Goal, facts: Mapping[str, Facts]) -> list[Obstacle]:
    """Stop at `acks = 0`, unless the file shows that it is intended."""
    if goal.only or not (facts and goal.config.is_asynchronous_unasked):
        return []
    remedy = (
        f"Set acks = 1. To accept such losses instead, add wait_s = {WAIT_S:g} to [durability]."
    )
    return [Obstacle(next(iter(facts)), UNASKED, remedy)]


def _check_clocks(facts: Mapping[str, Facts]) -> Iterator[Obstacle]:
    """Report each host whose clock differs from that of the host with the median offset."""
    if not facts:
        return
    middle_s = statistics.median_low(each.clock_offset_s for each in facts.values())
    name, middle = next(
        (host, each) for host, each in facts.items() if each.clock_offset_s == middle_s
    )
    for host, each in facts.items():
        offset_s = each.clock_offset_s - middle_s
        if abs(offset_s) > CLOCK_SKEW_MAX_S + each.clock_error_s + middle.clock_error_s:
            problem = f"its clock differs from that of {name} by {offset_s:+.1f} s"
            yield Obstacle(
                host, problem, "Run NTP on every host, as with `timedatectl set-ntp on`."
            )


def next_to_switch(nodes: Sequence[str], status: ClusterAnswer) -> str:
    """Choose an unhealthy node first, since the others wait for it, and the primary last."""
    healthy = {each.node for each in status.nodes if each.is_healthy}
    return min(nodes, key=lambda node: (node in healthy, node == status.primary, node))
