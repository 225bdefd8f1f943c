"""The files of the administrator's directory, and their way to and from the cluster's hosts.

That directory is the one in which `primacy init` wrote the configuration and the keys. `fetch`
rebuilds it from a host for `primacy config fetch`, and `send_files` copies the other way. *Ours* is
a file on this machine, and *theirs* one on a host. `config/named_files.py` says which files may be
copied, so that a host's configuration cannot have a key here read or overwritten.

A *named* file is one to which the configuration refers. It is *reserved* if it is hidden or may
have a private key, and *portable* if it is not reserved and lies inside the directory.
"""

import base64
import os
import re
from collections.abc import Callable, Collection, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path

from primacy.config import Config
from primacy.config.loader import LOGINS_NAME
from primacy.config.named_files import NamedFile, is_reserved, named_files
from primacy.deploy import remote, remote_files, ssh
from primacy.deploy.hosts import Hosts, Obstructed, on_all
from primacy.deploy.logins import Login, logins_for, save_logins
from primacy.deploy.plan import Obstacle
from primacy.engines.first_user import read_first_user
from primacy.errors import Rejected, Unavailable
from primacy.operations.config_apply import validate
from primacy.operations.config_sync import PREVIOUS, parsed
from primacy.security.bundles import PUBLIC, write_file
from primacy.textfile import decode_text, read_first_line, read_text

FILE_BYTES_MAX = 256 << 20
USER_NAME = re.compile(r"[\w-]{1,32}", re.ASCII)
PASSWORD_FILE = re.compile(r"[\w-]+\.password")
SPARE = "administrator"
"""A directory beside a host's configuration, with the files that only the administrator uses."""


@dataclass(frozen=True, slots=True)
class Fetched:
    config: Config
    source: str
    written: list[str]
    replaced: list[str]
    """Those of the written files whose earlier content is kept with the suffix `.previous`."""


def application_users(config: Config, deployed: Collection[str] = ()) -> dict[str, str]:
    """Return the user that `primacy init --user` has left in the directory, with its password.

    `deployed` names the password files that count even after the user's definition is gone.
    """
    users = {}
    first = read_first_user(config.first_user_path)
    names = [first.name] if first else []
    if config.users_path is not None and config.users_path.is_file():
        names = re.findall(r"^(\S+)\s", config.users_path.read_text(), re.MULTILINE)
    for path in sorted(config.directory.glob("*.password")):
        if path.name in deployed or path.stem in names:
            users[path.stem] = read_first_line(path)
    return users


async def fetch(path: Path, sources: Iterable[Login], show: Callable[[str], None]) -> Fetched:
    """Write the configuration at `path`, and its files, from the first host that answers."""
    logins = {each.destination: each for each in sources}
    failures = []
    async with aclosing(Hosts(logins, show)) as hosts:
        for name, login in logins.items():
            try:
                theirs = await hosts.open_node(name)
                return await _Fetch(hosts[name], theirs, path, show).run(login)
            except Unavailable as error:
                failures.append(Obstacle(name, error.what, error.hint))
    raise Obstructed(failures, "The files could not be fetched")


class _Fetch:
    def __init__(
        self, session: ssh.Session, theirs: Path, ours: Path, show: Callable[[str], None]
    ) -> None:
        self._show = show
        self._session, self._theirs, self._ours = session, theirs, ours
        self._written: list[str] = []
        self._replaced: list[str] = []

    async def run(self, login: Login) -> Fetched:
        """Check the host's configuration, and copy it with its files, passwords and SSH logins."""
        directory = self._ours.parent
        if (file := await self._read(self._theirs.name)) is None:
            raise Unavailable(f"it has no {self._theirs}", hint="Name a host of the cluster.")
        try:
            config = validate(decode_text(file[0], str(self._theirs)), directory, str(self._theirs))
        except Rejected as error:
            raise Unavailable(error.what, hint="Name another host.") from error
        await self._check_cluster(config)
        ca_file = config.tls.ca_file
        files = [NamedFile("tls.ca_file", ca_file, is_reserved=is_reserved(config, ca_file))]
        files += named_files(config)
        await self._copy(files)
        # The credentials, which are here now, may name a further file.
        await self._copy(each for each in named_files(config) if each not in files)
        self._write(self._ours.name, *file)
        had_logins = (directory / LOGINS_NAME).exists()
        await self._copy_spare_files(with_logins=not had_logins)
        await self._note_logins(config, login, is_first=not had_logins)
        return Fetched(config, login.destination, self._written, self._replaced)

    async def _copy_spare_files(self, *, with_logins: bool) -> None:
        """Copy the passwords, and if asked the SSH logins, from the host's `SPARE` directory.

        A password here that is newer than the host's has not been deployed yet, and stays.
        """
        spare = str(self._theirs.with_name(SPARE))
        for name in await self._session.call(remote_files.names_in, directory=spare):
            is_wanted = with_logins if name == LOGINS_NAME else PASSWORD_FILE.fullmatch(name)
            if not is_wanted or (file := await self._read(f"{SPARE}/{name}")) is None:
                continue
            content, mode, modified_s = file
            own = self._ours.with_name(name)
            if not own.exists() or own.stat().st_mtime < modified_s:
                self._write(name, content, mode, modified_s)

    async def _check_cluster(self, config: Config) -> None:
        """Refuse a host of another cluster, or one with an older list of nodes."""
        path = self._theirs.parent / config.cluster.secret_file
        theirs = await self._session.call(remote_files.secret_digest, path=str(path))
        if remote_files.secret_digest(path=str(config.secret_path)) not in ("", theirs):
            raise Rejected(
                f"{config.directory} belongs to another cluster than that host",
                hint="Use an empty directory.",
            )
        own = parsed(read_text(self._ours), config.directory)[0] if self._ours.exists() else None
        if own is not None and own.cluster.nodes_version > config.cluster.nodes_version:
            raise Unavailable(
                "its list of nodes is older than the one here", hint="Name another host."
            )
        _check_key_paths(config, own)

    async def _note_logins(self, config: Config, login: Login, *, is_first: bool) -> None:
        """Note the login that worked. In a new directory, its user applies to all hosts."""
        units = await self._session.call(remote_files.names_in, directory=str(remote.UNIT_DIR))
        nodes = [
            node
            for node in config.members
            if f"primacy-{config.cluster.name}-{node}.service" in units
        ]
        named_user, _, _ = login.destination.removeprefix("ssh://").rpartition("@")
        user = (named_user or login.user) if is_first else ""
        save_logins(
            config.directory, logins_for(config, dict.fromkeys(nodes, login.destination), user)
        )

    async def _copy(self, files: Iterable[NamedFile]) -> None:
        for each in files:
            if each.is_reserved:
                self._show(f"warning: {each.key} names {each.name!r}, which is never copied")
            elif each.is_portable and (file := await self._read(each.name)):
                self._write(each.name, *file)

    async def _read(self, name: str) -> tuple[bytes, int, float] | None:
        """Return a host's file as content, mode and modification time, or None if it has none."""
        content = b""
        path = str(self._theirs.parent / name)
        while answer := await self._session.call(remote_files.read, path=path, offset=len(content)):
            chunk, mode, modified_s = answer
            if not chunk:
                # The mask drops the file's type, and any permission beyond rw-r--r--.
                return content, mode & PUBLIC, modified_s
            content += base64.b64decode(chunk)
            if len(content) > FILE_BYTES_MAX:
                raise Rejected(
                    f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB",
                    hint="Copy the files by hand.",
                )
        return None

    def _write(self, name: str, content: bytes, mode: int, modified_s: float) -> None:
        """Write a file here unless it is unchanged, and keep a copy of what it replaces."""
        path = self._ours.parent / name
        if path.exists():
            if (earlier := path.read_bytes()) == content:
                return
            write_file(path.with_name(path.name + PREVIOUS), earlier)
            self._replaced.append(name)
        write_file(path, content, mode=mode)
        os.utime(path, (modified_s, modified_s))  # A deployment sends only newer files.
        self._written.append(name)


def _check_key_paths(theirs: Config, ours: Config | None) -> None:
    """Refuse a host's configuration that puts the keys in unexpected places.

    Later commands write keys to these paths, and send each node the files that are its own.
    """

    def paths(config: Config) -> tuple[str, ...]:
        return config.tls.cert_file, config.tls.key_file, config.tls.admin_file

    if ours is not None:
        is_safe = paths(theirs) == paths(ours)
    else:
        is_safe = not any(
            name and is_reserved(theirs, name, as_key_of=node)
            for node in theirs.members
            for name in (theirs.node_tls(node).cert_file, theirs.node_tls(node).key_file)
        )
    if not is_safe:
        raise Rejected(
            "the host's configuration has unexpected paths in tls.cert_file, tls.key_file or"
            f" tls.admin_file: {paths(theirs)}",
            hint="Nothing was written. If they are right, copy its configuration file here first.",
        )


async def send_files(
    config: Config, names: Iterable[str], session: ssh.Session, directory: Path
) -> None:
    """Put files of the administrator's directory into a host's. Only SQL functions are public."""
    files = {name: config.directory / name for name in names}
    public = [*config.sqlite.functions, *config.sqlite.extensions]
    await session.upload(remote_files.replace, files, directory=str(directory), public=public)


async def send_new_files(before: Config, after: Config, show: Callable[[str], None]) -> None:
    """Copy the files that only `after` names to the hosts that answer, for `config apply`."""
    known = {Path(each.name) for each in named_files(before)}
    names = [
        each.name
        for each in named_files(after)
        if each.is_portable
        and Path(each.name) not in known
        and (after.directory / each.name).is_file()
    ]
    if not names:
        return
    async with aclosing(Hosts(logins_for(before), show)) as hosts:
        directories, failures = await hosts.open_cluster(before)

        async def send(host: str) -> None:
            session, directory = hosts[host], directories[host]
            # If this directory is outdated, the host may already use a file of that name.
            used = await session.call(remote.mentioned, directory=str(directory), names=names)
            if new := [name for name in names if name not in used]:
                session.show(f"copying {', '.join(new)}")
                await send_files(after, new, session, directory)

        await on_all(directories, send)
    for each in failures:
        show(f"note: {each.host} did not get {', '.join(names)}: {each.problem}")
