"""Starts and stops the SQLite server under its guard.

The server starts idle: it neither truncates nor applies its log until it is given a role.

The server reads all its settings from one file, the `Spec`. The agent talks to it through `client`,
on a Unix socket, and `client.forget` closes that connection. Under root, the server may run as an
`account` of its own.
"""

import os
import sys
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.engines.api import ServerState
from primacy.engines.node_state import replace_durably
from primacy.engines.process import OUTPUT_NAME, ServerProcess
from primacy.engines.seals import Seals
from primacy.engines.sqlite.client import ControlClient
from primacy.engines.sqlite.directory import Directory
from primacy.engines.sqlite.privileges import Account, chown_directory
from primacy.engines.sqlite.server.spec import PullSpec, Spec
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.users import CHANGES_FILE
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch
from primacy.net import allowed
from primacy.net.network import Network
from primacy.net.tls import Tls
from primacy.runtime.features import declare_process
from primacy.runtime.files import new_file, replace_file
from primacy.runtime.spawn import SOURCES
from primacy.runtime.temporary import spare_variables
from primacy.runtime.threads import to_its_end

OUTPUT_TAIL_BYTES = 4096
PROGRAM = "primacy.engines.sqlite.server"


class Lifecycle:
    """Starts and stops a node's server."""

    def __init__(
        self,
        settings: SqliteSettings,
        *,
        directory: Directory,
        seals: Seals,
        process: ServerProcess,
        client: ControlClient,
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._directory = directory
        self._seals = seals
        self._process = process
        self._client = client
        self._clock = clock
        self.is_starting = False
        """True between the launch and the first reply, when silence does not mean that it hangs."""

    def check_startable(self) -> None:
        state, reason = self._directory.state()
        # For a directory, STOPPED means that it holds this node's data.
        if state is not ServerState.STOPPED:
            raise Conflict(
                f"there is nothing to start: {reason}", hint="`initialise` or `clone` it first."
            )

    async def start(self) -> None:
        """Start the server unless it is running, and wait until it responds."""
        self.is_starting = True
        try:
            if not self._process.is_alive():
                await self._launch()
                if (guarded := self._process.guarded) is not None:
                    # Record this release's feature level, since the server may outlive the agent.
                    declare_process(self._settings.layout.pid_file, guarded.database.name.pid)
            self._write_pid()
            await self._process.ready(
                lambda: self._client.observe(within_s=self._settings.timing.health_s),
                within_s=self._settings.timing.start_s,
                clock=self._clock,
                last_output=self.last_output,
                log=self._output,
            )
        finally:
            self.is_starting = False

    async def _launch(self) -> None:
        self._client.forget()
        starts = self._seals.notes.starts + 1
        # Count the start in the node's durable state. The new server follows no epoch yet.
        self._seals.note(starts=starts, following_epoch=Epoch(0))
        await to_its_end(self._prepare)
        # This sets TMPDIR if the usual temporary directories are read-only.
        temporary = await to_its_end(spare_variables, self._settings.layout.root)
        await self._process.start(
            [sys.executable, "-P", "-m", PROGRAM, str(self._settings.layout.spec)],
            environment={"PYTHONPATH": SOURCES, **temporary},
        )

    async def stop(self) -> None:
        """Stop the server with SIGTERM, or with SIGKILL if it hangs or has waiting commits."""
        if not self._process.is_alive():
            return
        try:
            shown = await self._client.observe(within_s=self._settings.timing.health_s)
        except Unavailable:
            await self.kill()
            return
        # These commits have no acknowledgement, and must not be reported to their clients.
        if shown.waiting_commits:
            await self.kill()
            return
        self._client.forget()
        # The connection is also closed afterwards, in case a health check has opened it again.
        await self._process.stop(within_s=self._settings.timing.stop_s)
        self._client.forget()

    async def kill(self) -> None:
        await self._process.kill()
        self._client.forget()

    def _prepare(self) -> None:
        """Create the directories, secret file and `Spec` file that this release's server needs."""
        settings, layout = self._settings, self._settings.layout
        for folder in (layout.run, layout.guard, layout.secrets):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        overruled_epoch = self._seals.notes.overruled_epoch
        spec = msgspec.structs.replace(spec_of(settings), overruled_epoch=overruled_epoch)
        for path, content in (
            (layout.secret, settings.cluster_secret.hex().encode() + b"\n"),
            (layout.spec, msgspec.json.encode(spec) + b"\n"),
        ):
            if not path.exists() or path.read_bytes() != content:
                replace_durably(path, content)
        if settings.tls_files is not None:
            settings.tls_files.install()
        if settings.account is not None:
            _chown_files(settings, settings.account)

    def _write_pid(self) -> None:
        guarded = self._process.guarded
        if guarded is not None:
            text = f"{guarded.database.name.pid}\n"
            with os.fdopen(new_file(self._settings.layout.pid_file, mode=0o644), "w") as file:
                file.write(text)

    @property
    def _output(self) -> Path:
        return self._settings.layout.guard / OUTPUT_NAME

    def last_output(self) -> str:
        """The last non-empty line of the server's output."""
        try:
            with self._output.open("rb") as file:
                file.seek(max(0, self._output.stat().st_size - OUTPUT_TAIL_BYTES))
                lines = file.read().decode(errors="replace").split("\n")
        except FileNotFoundError:
            return "it wrote nothing"
        return next((line for line in reversed(lines) if line.strip()), "it wrote nothing")


def spec_of(settings: SqliteSettings) -> Spec:
    """Build the startup settings of this node's server."""
    layout, node = settings.layout, settings.node
    own = settings.addresses[node]
    pull = settings.pull_addresses[node]
    return Spec(
        cluster=settings.cluster,
        node=node,
        directory=str(layout.data),
        database=settings.database,
        host=own.host,
        port=own.port,
        users_path=str(_users_path(settings) or ""),
        user_changes_path=str(layout.root / CHANGES_FILE),
        allowed_path=str(layout.root / allowed.FILE_NAME),
        network=_server_network(settings),
        account=settings.account,
        page_path=str(settings.page),
        pull=PullSpec(host=pull.host, port=pull.port, secret_path=str(layout.secret)),
        control_path=str(layout.control),
        logging=settings.logging,
        functions=settings.functions,
        extensions=settings.extensions,
        limits=msgspec.structs.replace(settings.limits, apply_delay_s=settings.delay_s),
    )


def _users_path(settings: SqliteSettings) -> Path | None:
    """A server with an account of its own reads a copy of the users file."""
    is_copied = settings.users_path and settings.account
    return settings.layout.secrets / "users" if is_copied else settings.users_path


def _server_network(settings: SqliteSettings) -> Network:
    """Return the node's network settings, with the server's own certificate files."""
    files = settings.tls_files
    tls = None if files is None else Tls(str(files.ca), str(files.pem), cluster=settings.cluster)
    return msgspec.structs.replace(settings.network, tls=tls)


def _chown_files(settings: SqliteSettings, account: Account) -> None:
    """Let the server's account use what the agent has written as root."""
    layout = settings.layout
    users = _users_path(settings)
    if users and settings.users_path:
        content = settings.users_path.read_bytes()
        if not users.exists() or users.read_bytes() != content:
            replace_file(users, [content])
    for folder in (layout.data, layout.copies):
        chown_directory(folder, account)
    for path in (layout.secret, layout.root / CHANGES_FILE, users):
        if path is not None and path.exists():
            os.chown(path, *account.owner)
    layout.secrets.chmod(0o711)
    # Only the group changes.
    os.chown(layout.run, -1, account.gid)
    layout.run.chmod(0o1775)  # The server may add its socket, but not replace the agent's files.
    layout.control.unlink(missing_ok=True)
