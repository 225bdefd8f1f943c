"""The SSH sessions of one command with a cluster's hosts."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from primacy.config import Config
from primacy.config.loader import CONFIG_NAME, HOST_DIRECTORY
from primacy.deploy import remote, remote_files, ssh
from primacy.deploy.logins import Logins
from primacy.deploy.plan import Obstacle
from primacy.errors import Rejected, Unavailable

INSTALL_PYTHON = "Install one beside the system's. On RHEL 9: dnf install python3.12"


def listed(obstacles: Sequence[Obstacle]) -> str:
    lines = [f"{each.host}: {each.problem}\nRemedy: {each.remedy}" for each in obstacles]
    return "".join("\n  - " + line.replace("\n", "\n    ") for line in lines)


class Obstructed(Rejected):
    """The hosts have problems, which `obstacles` lists."""

    def __init__(self, obstacles: Sequence[Obstacle], outcome: str) -> None:
        count = "1 problem" if len(obstacles) == 1 else f"{len(obstacles)} problems"
        ordered = sorted(obstacles, key=lambda each: each.host)
        super().__init__(f"{count}{listed(ordered)}\n{outcome}", hint="Correct and retry.")
        self.obstacles = ordered


class Hosts:
    """`hosts[address]` is the session that `open` has begun."""

    def __init__(self, logins: Logins, show: Callable[[str], None]) -> None:
        self.logins = logins
        self._commands = {host: login.command for host, login in logins.items()}
        self.show = show
        self._stack = AsyncExitStack()
        self._sessions: dict[str, ssh.Session] = {}

    def __getitem__(self, host: str) -> ssh.Session:
        return self._sessions[host]

    async def aclose(self) -> None:
        await self._stack.aclose()

    async def open(self, host: str) -> ssh.Session:
        """Log in. The session's `python` then says whether Python is "ready" or "installable"."""
        opening = ssh.session(self._commands[host], lambda line: self.show(f"{host}: {line}"))
        session = self._sessions[host] = await self._stack.enter_async_context(opening)
        if session.python == "unsuitable":
            raise Unavailable("it has no Python 3.11 or newer", hint=INSTALL_PYTHON)
        return session

    async def open_node(self, host: str) -> Path:
        """Log in to a host that has a node, and return the path of its configuration file."""
        session = await self.open(host)
        if session.python != "ready":
            raise Unavailable("it has no Python", hint=INSTALL_PYTHON)
        return Path(
            await session.call(remote.config_path, default=str(HOST_DIRECTORY / CONFIG_NAME))
        )

    async def open_cluster(self, config: Config) -> tuple[dict[str, Path], list[Obstacle]]:
        """Return the configuration directory of each host that answers, and why others do not."""
        directories = {}
        name = config.cluster.secret_file

        async def attempt(host: str) -> None:
            directory = (await self.open_node(host)).parent
            theirs = await self[host].call(remote_files.secret_digest, path=str(directory / name))
            if theirs != remote_files.secret_digest(path=str(config.secret_path)):
                raise Unavailable(
                    "it has no node of this cluster", hint="Check the SSH destination."
                )
            directories[host] = directory

        return directories, await on_each(self.logins, attempt)


async def on_each(hosts: Iterable[str], step: Callable[[str], Awaitable[object]]) -> list[Obstacle]:
    """Run a step on several hosts at once. Its failure on one does not stop the others."""
    failures: list[Obstacle] = []

    async def attempt(host: str) -> None:
        try:
            await step(host)
        except Unavailable as error:
            failures.append(Obstacle(host, error.what, error.hint))

    async with asyncio.TaskGroup() as group:
        for host in hosts:
            group.create_task(attempt(host), name=f"deploy-{host}")
    return failures


async def on_all(hosts: Iterable[str], step: Callable[[str], Awaitable[object]]) -> None:
    """Run a step on several hosts at once, and raise `Unavailable` if it has failed on any."""
    if failures := await on_each(hosts, step):
        raise Unavailable(
            f"a step failed{listed(failures)}\nThe later steps were not begun",
            hint="What was done is kept.",
        )
