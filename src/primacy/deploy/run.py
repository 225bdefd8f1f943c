"""Carries out a deployment: checks all hosts, and then does what each one is missing.

No progress is recorded on the administrator's machine. Each run starts from what the hosts report,
which is how it continues one that was interrupted.

`check` collects each host's facts and makes its plan; `plan.py` explains the terms. For an ordinary
deployment, `carry_out` then takes these steps, each on all hosts before the next:

1. Install missing packages, and renew certificates.
2. Install Python and primacy, copy the keys and files, and check that the nodes can run.
3. Give new nodes their configuration, and start the nodes that are down. A cluster below the
   feature level of release 0.8.0 is stopped first, and starts from the new installation.
4. Switch the nodes of another release one at a time, the primary last.
5. Apply the configuration file, wait for a healthy cluster, and try the users' logins.

With `goal.only`, which names the nodes that are being added or replaced, it ends after step 3. If
the file adds or removes nodes, it does nothing: the command changes them and deploys again.

*Spare files* are copies of the administrator's logins and passwords on a host. `on_all` runs a step
on several hosts at once and raises if any fails, whereas `on_each` returns the failures.
"""

import shutil
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec

from primacy.cluster.control.answers import ClusterAnswer
from primacy.codes import FindingCode
from primacy.config import Config
from primacy.config.loader import CONFIG_NAME, HOST_DIRECTORY, LOGINS_NAME
from primacy.config.named_files import named_files
from primacy.deploy import plan, remote, remote_files, ssh, tasks
from primacy.deploy.certificates import Renewal
from primacy.deploy.differences import Differences, compare
from primacy.deploy.directory import SPARE, application_users, send_files
from primacy.deploy.facts import Facts
from primacy.deploy.files import kept_note
from primacy.deploy.hosts import Hosts, Obstructed, on_all, on_each
from primacy.deploy.logins import encode_logins, logins_for, save_logins
from primacy.deploy.plan import Goal, HostPlan, Obstacle
from primacy.deploy.ports import check_network
from primacy.deploy.release import running_release, untested_note, wheels_in
from primacy.deploy.request import OUTDATED_NOTE, Options, Outcome
from primacy.deploy.servers import server_of
from primacy.deploy.survey import (
    facts_of,
    local_files,
    version_of_data,
    with_lost_config,
    with_server,
)
from primacy.engines.lending import PROOF_USERS
from primacy.errors import Rejected, Unavailable
from primacy.node.adapter import adapter_for
from primacy.operations.config_sync import APPROVED
from primacy.security import bundles

ARCHIVE_REMEDY = (
    "Correct backup.url, the credentials or the key, or give this host access to the storage."
)
CHECKED_LATER = (
    "whether the upgrade would cut off clients, or its switchover leave something behind, is"
    " checked once the new program is installed, before any node is restarted."
)
NO_DOWNLOAD = (
    "The host must reach its package index and uv's downloads, for which python-install-mirror in"
    " /etc/uv/uv.toml can name a mirror. Otherwise use --wheelhouse DIR."
)
CORRECT_IT = "Correct this on the host, or in the configuration file."
WAITING = "Waiting for the cluster to be healthy."


class Deployment:
    """One run against the hosts. Call `check`, then `carry_out`, and finally `aclose`."""

    def __init__(
        self, config: Config, text: str, options: Options, show: Callable[[str], None]
    ) -> None:
        self._config, self._options, self._show = config, options, show
        self._hosts = Hosts(
            logins_for(config, options.destinations, options.user, options.only), show
        )
        self._renewal = Renewal(config, self._hosts)
        self._release = running_release(config)
        wheelhouse = options.wheelhouse
        self._wheels = {} if wheelhouse is None else wheels_in(wheelhouse, self._release)
        self._archives = {} if wheelhouse is None else _files_in(wheelhouse, "*.tar.gz")
        self._seed = _files_in(config.directory, "primacy.seed*") if config.cluster.seed else {}
        self._goal = Goal(
            config=config.model_copy(update={"directory": HOST_DIRECTORY}),
            text=text,
            secret_digest=remote_files.secret_digest(path=str(config.secret_path)),
            installation=self._release.installation,
            needs=server_of(config).needs(config),
            server_units=adapter_for(config).server_units,
            mode=options.mode,
            only=options.only,
            force=options.force,
            may_install_packages=options.install_packages,
            archives=None if wheelhouse is None else list(self._archives),
            seed_bytes=sum(each.stat().st_size for each in self._seed.values()) or None,
            named_files=named_files(config),
        )
        self._facts: dict[str, Facts] = {}
        self._plans: dict[str, HostPlan] = {}
        self._without_python: list[str] = []
        self._unfinished: list[str] = []
        """What an earlier run or `config apply` has written, but not brought into force."""
        self.notes: list[str] = []
        if options.mode == "deploy" and (note := untested_note(self._release.pins)):
            self.notes.append(note)

    async def aclose(self) -> None:
        await self._hosts.aclose()

    # ---- checking

    async def check(self, outcome: str = "Nothing was changed") -> dict[str, list[str]]:
        """Return the steps that each host is missing, or raise `Obstructed`. Changes nothing.

        `outcome` tells the user in that error what has been done so far.
        """
        self._show(f"Checking {', '.join(self._hosts.logins)}.")
        failures = await self._survey_all()
        # While nodes are added or replaced, other hosts may be down.
        obstacles = [
            plan.host_is_down(self._goal, each, self._facts)
            if ssh.NO_CONNECTION.search(each.problem)
            else each
            for each in failures
            if self._goal.wanted_on(each.host)
        ]
        files = local_files(self._goal, self._config.directory, self._options.file_name)
        self._goal = replace(self._goal, files=files)
        self._compare_files()
        self._plans, plan_obstacles = plan.plan_hosts(self._goal, self._facts)
        if self._goal.mode == "deploy":
            plan_obstacles += await check_network(self._goal, self._hosts, self._facts)
        if obstacles := obstacles + plan_obstacles:
            raise Obstructed(obstacles, outcome)
        if self._goal.mode == "deploy" and not self._goal.only:
            await self._check_files()
            await self._check_changes(outcome)
        if self._options.resets_password and not (self._goal.mode == "deploy" and self._users):
            raise Rejected(
                "--reset-password needs the user of `primacy init --user`, and a plain deployment",
                hint="Use `primacy user set` on SQLite, and ALTER USER on other engines.",
            )
        wanted = filter(self._goal.wanted_on, self._plans)
        steps = {
            host: self._renewal.steps(host) + self._plans[host].steps(self._goal) for host in wanted
        }
        return steps | {host: ["install Python", "check again"] for host in self._without_python}

    @property
    def differences(self) -> Differences:
        return self._goal.differences

    @property
    def changes(self) -> list[str]:
        """After `check`, what will change in the cluster, with what each change restarts."""
        return self.differences.lines(self._config) + self._unfinished

    @property
    def server(self) -> str:
        """After `check`, the engine with the version that the cluster has or will have."""
        servers = (each.server for each in self._facts.values() if each.server)
        installed = next(
            (self._goal.needs.series_of(it.version) for it in servers if it.version), ""
        )
        version = self._goal.needs.series or installed or "in the distribution's version"
        return f"{self._config.cluster.engine} {version}"

    def _compare_files(self) -> None:
        goal = self._goal
        if goal.mode == "deploy" and not goal.only:
            own = {
                it: each
                for it, each in self._facts.items()
                if each.secret_digest == goal.secret_digest
            }
            found = compare(self._config, goal.text, goal.files.get(CONFIG_NAME), own)
            self._goal = goal = replace(goal, text=found.text, differences=found)
        self._facts = {host: with_lost_config(goal, each) for host, each in self._facts.items()}

    async def _check_changes(self, outcome: str) -> None:
        """Have the hosts' servers check the changes, and find those that are not yet in force."""
        ready = [
            host
            for host, each in self._plans.items()
            if not (each.installs or each.starts or each.switches or each.restores_config)
        ]
        if not self.differences.hosts:
            is_running = bool(ready) and len(ready) == len(self._plans)
            self._unfinished = await self._task(ready[0], tasks.not_in_force) if is_running else []
            return
        obstacles: list[Obstacle] = []

        async def ask(host: str) -> None:
            problems = await self._task(host, tasks.check_changes, text=self._goal.text)
            obstacles.extend(Obstacle(host, each, CORRECT_IT) for each in problems)

        data_hosts = {self._config.node(node).host for node in self._config.data_nodes}
        # The files that the changes name may have yet to be copied.
        await on_all(
            [it for it in ready if it in data_hosts and not self._plans[it].files.copies], ask
        )
        if obstacles:
            raise Obstructed(obstacles, outcome)

    async def check_upgrade(self) -> None:
        """After `check`, raise what `carry_out` would find before it restarts the first node.

        That takes the new installation and running nodes. Without them, this only leaves a note.
        """
        if self._goal.mode != "deploy" or not self._switches:
            return
        if any(each.installs or each.starts for each in self._plans.values()):
            self.notes.append(CHECKED_LATER)
            return
        if obstacles := [it for host in self._plans for it in await self._objections(host)]:
            raise Obstructed(obstacles, "Nothing was changed")
        await self._check_handover()

    async def _check_files(self) -> None:
        """Read the hosts' certificates, and note the files that differ from those here."""
        equipped = [host for host, each in self._plans.items() if not each.bundles]
        await on_all(equipped, lambda host: self._renewal.read(host, self._directory(host)))
        if self._renewal.is_outdated:
            self.notes.append(OUTDATED_NOTE)
        self._renewal.check()
        for file in self._goal.named_files:
            if hosts := [host for host, each in self._plans.items() if file in each.files.kept]:
                self.notes.append(kept_note(file, hosts))

    def _directory(self, host: str) -> Path:
        return Path(self._facts[host].config_path).parent

    def _text_on(self, host: str) -> str:
        """Return the configuration file with which a host's nodes start from the new release."""
        present = self._facts[host].config_text
        is_kept = present and not self._plans[host].restarts_with_config
        return present if is_kept else self._goal.text

    async def _survey_all(self) -> list[Obstacle]:
        """Collect the hosts' facts, in the order of the nodes."""

        async def look_for_server(host: str) -> None:
            facts = self._facts.pop(host)
            self._facts[host] = await with_server(self._goal.needs, facts, self._hosts[host])

        # A repeated check needs new sessions, since Python may have been installed meanwhile.
        await self.aclose()
        self._facts, self._without_python = {}, []
        logins, given = self._hosts.logins, self._options.version
        failures = await on_each(logins, self._survey)
        version = given if given.series else version_of_data(self._facts)
        needs = server_of(self._config).needs_for(self._config, version)
        self._goal = replace(self._goal, needs=needs)
        failures += await on_each(list(self._facts), look_for_server)
        self._facts = {host: self._facts[host] for host in logins if host in self._facts}
        return failures

    async def _survey(self, host: str) -> None:
        goal = self._goal
        session = await self._hosts.open(host)
        if session.python == "installable":
            if not (goal.may_install_packages and goal.wanted_on(host)):
                hint = f"{plan.INSTALL_PACKAGES} python3-venv"
                raise Unavailable("not installed: Python", hint=hint)
            self._without_python.append(host)
            return
        self._facts[host] = await facts_of(goal, host, session, self._release.name)

    # ---- changing

    async def carry_out(self) -> Outcome | None:
        """Do what `check` has found missing. Returns None unless it waited for the cluster."""
        with suppress(OSError):  # The directory may be read-only.
            save_logins(self._config.directory, self._hosts.logins)
        if self.differences.node_changes:
            return None
        if self._goal.mode == "uninstall":
            await on_all(self._plans, self._uninstall)
            return None
        await self._install_packages()
        if self._goal.mode == "deploy":
            await self._renewal.carry_out()
            await self._set_up()
        if self._goal.only:
            await on_each(self._plans, self._leave_spare_files)
        if self._goal.only or not (self._goal.mode == "deploy" or self._switches):
            return None
        await self._switch_nodes()
        if self._goal.mode == "rollback":
            self._show(WAITING)
            return Outcome(
                await self._status(until_healthy=True), self._config, list(self._users), {}
            )
        return await self._finish()

    async def _finish(self) -> Outcome:
        if plan.has_run(self._facts):
            await self._try_archive("running", "The nodes are running")
        if self.differences.hosts or self._unfinished:
            await self._apply()
        self._show(WAITING)
        status = await self._status(until_healthy=True)
        if any(each.code == FindingCode.SETTING_PENDING for each in status.findings):
            await self._apply()
            status = await self._status(until_healthy=True)
        primary = status.primary or self._config.members[0]
        refused = await self._set_up_users(primary)
        if not plan.has_run(self._facts) or any(
            each.key.startswith("backup.") for each in self.differences.changed
        ):
            await self._try_archive("archiving", "The nodes are running")
        await on_all(self._plans, partial(self._leave_spare_files, refused=refused))
        return Outcome(status, self._config, list(self._users), refused, self._renewal.is_outdated)

    async def _try_archive(self, stage: tasks.Stage, outcome: str) -> None:
        """Raise `Obstructed` if a data host cannot use the archive.

        `stage` is "new" before the first start, "running" in a cluster that has run, and
        "archiving" to wait for the archiver. `outcome` tells the user what has been done so far.
        """
        obstacles = []

        async def attempt(host: str) -> None:
            text, timeout_s = self._goal.text, self._options.timeout_s
            if reason := await self._task(
                host, tasks.try_archive, text=text, stage=stage, timeout_s=timeout_s
            ):
                obstacles.append(
                    Obstacle(host, f"it cannot make backups: {reason}", ARCHIVE_REMEDY)
                )

        data_hosts = {self._config.node(node).host for node in self._config.data_nodes}
        if self._config.backup.url and data_hosts:
            self._show(
                "Waiting for archiving to start." if stage == "archiving" else "Trying the archive."
            )
            await on_all(data_hosts, attempt)
        if obstacles:
            raise Obstructed(obstacles, outcome)

    async def _leave_spare_files(self, host: str, refused: Collection[str] = ()) -> None:
        """Give a host what `primacy config fetch` needs besides the node's own files.

        The passwords of `refused` users are left out. When nodes are added or replaced, no login is
        tried, so the passwords here may be outdated and do not replace those on the host.
        """
        files = {LOGINS_NAME: encode_logins(self._hosts.logins)}
        kept = self._facts[host].spare_files if self._goal.only else ()
        for user, password in self._users.items():
            if user not in refused and (name := f"{user}.password") not in kept:
                files[name] = f"{password}\n".encode()
        directory = str(self._directory(host) / SPARE)
        await self._hosts[host].upload(remote_files.replace, files, directory=directory, public=[])

    async def _install_packages(self) -> None:
        """Install Python and then the missing packages, checking the hosts again after each."""

        async def python(host: str) -> None:
            self._hosts[host].show("installing Python")
            await self._hosts[host].install_python()

        async def packages(host: str) -> None:
            names = self._plans[host].packages
            unit = self._goal.server_units[0] if set(names) & set(self._goal.needs.packages) else ""
            self._hosts[host].show(f"installing {', '.join(names)}")
            try:
                await self._hosts[host].call(
                    remote.install_packages, packages=names, server_unit=unit
                )
            except Unavailable as error:
                hint = (
                    "If the distribution lacks this version, add the database's own apt repository."
                )
                raise Unavailable(error.what, hint=hint if unit else error.hint) from error

        if self._without_python:
            await on_all(self._without_python, python)
            await self.check("Only Python was installed")
        if hosts := [host for host, each in self._plans.items() if each.packages]:
            await on_all(hosts, packages)
            await self.check("Only packages were installed")

    async def _set_up(self) -> None:
        """Prepare every host before any gets a configuration file, which is never replaced."""
        files = {host: self._bundle(each.bundles) for host, each in self._plans.items()}
        obstacles: list[Obstacle] = []

        async def prepare(host: str) -> None:
            await self._install(host)
            await self._put(host, "its keys", files[host])
            await self._copy_files(host)
            await self._restore_config(host)
            obstacles.extend(await self._preflight(host))

        async def configure(host: str) -> None:
            await self._put(host, "the initial data", self._seed if self._plans[host].seeds else {})
            if self._plans[host].bundles:
                await self._put(host, "its configuration", {CONFIG_NAME: self._goal.text.encode()})

        await on_all(self._plans, prepare)
        if obstacles:
            raise Obstructed(obstacles, "The program is installed, but no node was changed")
        if not (self._goal.only or plan.has_run(self._facts)):
            await self._try_archive("new", "The program is installed, but no node was started")
        await on_all(self._plans, configure)
        await on_all(self._plans, self._stop)
        await on_all(self._plans, self._start)

    def _bundle(self, nodes: Sequence[str]) -> dict[str, Path]:
        """Return the keys and other files of a host's nodes, without the configuration file.

        This *bundle* is written anew, since the files may have changed since `init`.
        """
        if not nodes:
            return {}
        config = self._config
        shutil.rmtree(config.directory / bundles.BUNDLES / nodes[0], ignore_errors=True)
        files = _files_in(bundles.write_bundle(config, self._goal.text, nodes[0]), "*")
        return {
            name: path for name, path in files.items() if name != CONFIG_NAME and path.is_file()
        }

    @cached_property
    def _program(self) -> ssh.Files:
        release = self._release
        constraints = "\n".join(release.constraints).encode()
        return {**self._wheels, release.wheel_name: release.wheel(), "constraints.txt": constraints}

    async def _install(self, host: str) -> None:
        session, release = self._hosts[host], self._release
        if user := self._plans[host].user:
            await session.call(remote.add_user, name=user)
        if not self._plans[host].installs:
            return
        python = self._facts[host].python or await self._install_python(host)
        session.show(f"installing primacy {release.version}")
        if not self._config.engine.is_builtin:
            # Trial restores of backups run as this user.
            await session.call(remote.add_user, name=PROOF_USERS[0])
        try:
            await session.upload(
                remote.install,
                self._program,
                python=python,
                release=self._facts[host].release_name,
                requirement=release.requirement,
                is_offline=bool(self._wheels),
            )
        except Unavailable as error:
            if " pip install " not in error.what:
                raise
            hint = (
                "pip also reports a conflict if it reaches no index with these versions. Give the"
                " host one, or add --wheelhouse DIR."
            )
            if self._wheels:
                hint = "Add the wheels for this host's processor to the wheelhouse."
            raise Unavailable(error.what, hint=hint) from error

    async def _install_python(self, host: str) -> str:
        name = self._plans[host].python_archive
        self._hosts[host].show(f"installing Python {remote.PYTHON_VERSION}")
        try:
            files = {name: self._archives[name]} if name else {}
            return str(await self._hosts[host].upload(remote.install_python, files))
        except Unavailable as error:
            hint = f"Check {name} in the wheelhouse." if name else NO_DOWNLOAD
            raise Unavailable(error.what, hint=f"{hint} {error.hint}") from error

    async def _put(self, host: str, what: str, files: ssh.Files) -> None:
        if files:
            self._hosts[host].show(f"copying {what}")
            directory = str(self._directory(host))
            await self._hosts[host].upload(remote_files.put, files, directory=directory)

    async def _copy_files(self, host: str) -> None:
        if names := self._plans[host].files.copies:
            if not self._plans[host].bundles:
                self._hosts[host].show(f"copying {', '.join(names)}")
            await send_files(self._config, names, self._hosts[host], self._directory(host))

    async def _restore_config(self, host: str) -> None:
        if self._plans[host].restores_config:
            self._hosts[host].show("restoring its configuration")
            path = self._facts[host].config_path
            await self._hosts[host].call(remote_files.restore, path=path, text=self._goal.text)

    async def _apply(self) -> None:
        """Approve the file on each host, and have one of them apply it to the cluster."""
        text, options = self._goal.text, self._options

        async def approve(host: str) -> None:
            path = Path(self._facts[host].config_path)
            files = {path.name + APPROVED: text.encode()}
            await self._hosts[host].upload(
                remote_files.replace, files, directory=str(path.parent), public=[]
            )

        self._show(f"Applying {options.file_name}.")
        await on_all(self._plans, approve)
        # The change is based on the file of the host that applies it.
        unchanged = [it for it in self.differences.hosts if self._text_on(it) != text]
        apply = partial(
            self._task,
            next(iter(unchanged or self._plans)),
            tasks.apply,
            text=text,
            force=options.force,
            timeout_s=options.timeout_s,
        )
        if await apply():
            return
        for node in self._config.members:  # A single data node cannot restart without an outage.
            host = self._config.node(node).host
            python = self._goal.installation_on(self._facts[host]).python
            self._hosts[host].show(f"restarting {node}")
            await self._hosts[host].call(remote.stop, service=self._goal.service_name(node))
            await self._hosts[host].call(remote.start, python=python, **self._service(host, node))
        await self._status(until_healthy=True)
        if not await apply():
            raise Unavailable(f"{options.file_name} is not in force", hint=tasks.SEE_STATUS)

    async def _task(self, host: str, task: Callable[..., object], **arguments: object) -> Any:
        """Run a function of `tasks.py` in the host's new installation."""
        return await self._hosts[host].call(
            remote.task,
            python=self._goal.installation_on(self._facts[host]).python,
            name=task.__name__,
            config=self._facts[host].config_path,
            **arguments,
        )

    async def _preflight(self, host: str) -> list[Obstacle]:
        """Ask the new installation whether it can run the nodes."""
        facts, host_plan = self._facts[host], self._plans[host]
        new = [
            node for node in host_plan.starts if self._goal.service_name(node) not in facts.services
        ]
        text = self._goal.text if host_plan.bundles and self._goal.only else self._text_on(host)
        obstacles = [
            Obstacle(host, f"{node} cannot run: {problem}", CORRECT_IT)
            for node in (*new, *host_plan.switches)
            for problem in await self._task(
                host, tasks.check, text=text, node=node, is_new=node in new
            )
        ]
        return obstacles or await self._objections(host)

    async def _objections(self, host: str) -> list[Obstacle]:
        """Return the external store and the clients that the new installation would refuse."""
        text, switches = self._text_on(host), self._plans[host].switches
        is_new = not (self._goal.only or plan.has_run(self._facts))
        problems = []
        if self._config.store.url and (switches or is_new):
            problems += await self._task(host, tasks.check_store, text=text)
        for node in switches:
            problems += await self._task(host, tasks.cut_off, text=text, node=node)
        return [Obstacle(host, *each) for each in problems]

    def _service(self, host: str, node: str) -> dict[str, str]:
        config = self._facts[host].config_path
        return {"config": config, "node": node, "service": self._goal.service_name(node)}

    async def _stop(self, host: str) -> None:
        session, host_plan = self._hosts[host], self._plans[host]
        for node in host_plan.stops:
            session.show(f"stopping {node}")
            await session.call(remote.stop, service=self._goal.service_name(node))
        if host_plan.stops and host_plan.updates_config:
            await self._task(host, tasks.write_config, text=self._goal.text)

    async def _start(self, host: str) -> None:
        session = self._hosts[host]
        for node, installation in self._plans[host].starts.items():
            session.show(f"starting {node}")
            await session.call(
                remote.start, python=installation.python, **self._service(host, node)
            )

    async def _uninstall(self, host: str) -> None:
        session = self._hosts[host]
        for node, installation in self._plans[host].removes.items():
            session.show(f"stopping {node}")
            service = self._service(host, node)
            await session.call(remote.remove_service, python=installation.python, **service)
        if self._plans[host].removes_program:
            session.show("removing the program")
            await session.call(remote.remove_program)

    @property
    def _switches(self) -> dict[str, str]:
        """The host of each node that changes its installation."""
        return {node: host for host, each in self._plans.items() for node in each.switches}

    async def _status(self, *, until_healthy: bool) -> ClusterAnswer:
        host = next(iter(self._switches.values() or self._plans))
        timeout_s = self._options.timeout_s
        answer = await self._task(
            host, tasks.status, timeout_s=timeout_s, until_healthy=until_healthy
        )
        return msgspec.convert(answer, ClusterAnswer)

    async def _check_handover(self) -> None:
        if self._switches and not self._options.force:
            primary = (await self._status(until_healthy=False)).primary
            if primary is not None and primary in self._switches:
                await self._task(self._switches[primary], tasks.check_handover)

    async def _switch_nodes(self) -> None:
        await self._check_handover()
        left = self._switches
        while left:
            node = plan.next_to_switch(list(left), await self._status(until_healthy=False))
            host = left.pop(node)
            target = self._plans[host].switches[node]
            self._hosts[host].show(f"changing {node} to release {target.release}")
            try:
                await self._task(
                    host,
                    tasks.switch,
                    node=node,
                    service=self._goal.service_name(node),
                    target=target.python,
                    level=target.level,
                    force=self._options.force,
                    timeout_s=self._options.timeout_s,
                    text=self._goal.text if self._plans[host].updates_config else "",
                )
            except Unavailable as error:
                undo = " `primacy deploy --rollback` returns the upgraded nodes."
                hint = error.hint + (undo if self._goal.mode == "deploy" else "")
                raise Unavailable(f"stopped at {node}: {error.what}", hint=hint) from error

    @property
    def _users(self) -> dict[str, str]:
        """The passwords of the application's users, by name."""
        deployed = {name for each in self._facts.values() for name in each.spare_files}
        return application_users(self._config, deployed)

    async def _set_up_users(self, primary: str) -> dict[str, str]:
        """Log in as each user, after a reset if one is wanted. Returns the refusals' reasons."""
        host, resets = self._config.node(primary).host, self._options.resets_password
        refused = {}
        for user, password in self._users.items():
            task = partial(self._task, host, user=user, password=password)
            if resets and await task(tasks.create_user, primary=primary):
                self._show(f"Created the user and the database {user}.")
            if reason := await task(tasks.log_in, node=primary):
                refused[user] = reason
        return refused


def _files_in(directory: Path, pattern: str) -> dict[str, Path]:
    paths = [each for top in directory.glob(pattern) for each in (top, *top.rglob("*"))]
    return {str(path.relative_to(directory)): path for path in sorted(paths)}
