"""Collect diagnostics in an archive, with secrets removed, for `primacy report`.

The archive has the configuration, status, history and decisions, and for each local node its recent
logs, deadline page and disk usage. An unreadable item is replaced by the reason for the failure.

Two things are removed. The literals in any SQL, which may be users' data, are removed as each entry
is made. The known secrets are removed from all entries when the archive is written.
"""

import io
import os
import platform
import shutil
import stat
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import msgspec

from primacy.clock import SystemClock
from primacy.cluster.control.answers import Answer, as_json
from primacy.cluster.control.history import (
    decisions_answer,
    read_decisions,
    read_history,
)
from primacy.cluster.control.status import answer_of
from primacy.cluster.control.status_reader import READ_WITHIN_S, read_snapshot
from primacy.config import Config
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.health.doctor.checks import examiner
from primacy.model import NodeId
from primacy.node.adapter import adapter_for
from primacy.node.event_log import LOG_NAME, OLDER_LOG_NAME
from primacy.node.programs import output_of
from primacy.node.store.access import roster, singles_of, store_of
from primacy.runtime.files import sync_file
from primacy.runtime.page import PageReader, boottime_ns
from primacy.security.logged_sql import clean_lines, clean_message, clean_server_log
from primacy.security.redaction import Redactor, secrets_in
from primacy.textfile import read_text

TAIL_BYTES = 1 << 19
"""How much of the end of each log is included."""

EPOCHS_MAX = 200
DECISIONS_MAX = 200
SECRET_FILE_BYTES_MAX = 1 << 16

LOGS = (OLDER_LOG_NAME, LOG_NAME, "guard/guard.log", "guard/server.out")
SERVER_LOGS = ("guard/server.out", "server.log")
STATE_FILES = ("guard/guard.json", "guard/guard-spec.json", "run/agent.pid", "run/router.pid")
HOST_FILES = ("/proc/meminfo", "/proc/loadavg", "/proc/pressure/io", "/proc/pressure/cpu",
    "/proc/pressure/memory", "/etc/os-release")  # fmt: skip


@dataclass(frozen=True, slots=True)
class Entry:
    """One file of the archive, without SQL literals but before the removal of known secrets."""

    name: str
    text: str


def write_archive(target: Path, entries: list[Entry], redactor: Redactor) -> int:
    """Write the archive with mode 0600 and return its size. Raises `OSError`."""
    folder = target.name.removesuffix(".tar.gz")
    fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        os.fchmod(fd, 0o600)  # An existing file keeps its old mode otherwise.
    with os.fdopen(fd, "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        for each in entries:
            content = redactor.text(each.text).encode(errors="replace")
            member = tarfile.TarInfo(f"{folder}/{redactor.text(each.name)}")
            member.size = len(content)
            member.mode = 0o600
            archive.addfile(member, io.BytesIO(content))
    if target.is_file():
        sync_file(target.resolve())
    return target.stat().st_size


def known_secrets(config: Config) -> set[str]:
    """Return every secret known on this host.

    These are the cluster secret, the passwords derived from it, the contents of secret files, and
    the URLs in hooks, because a webhook URL is often a credential.
    """
    secret_texts = {
        config.secret().hex(),
        config.base_secret().hex(),
        *adapter_for(config).secrets(config),
    }
    secret_texts |= {
        each for each in (*config.hooks.role_changed, *config.notify.command) if "://" in each
    }
    for name in config.notify.url_files.values():
        secret_texts.add(_user_file(config.directory / name, SECRET_FILE_BYTES_MAX).strip())
    for path in _secret_files(config):
        secret_texts |= set(secrets_in(_user_file(path, SECRET_FILE_BYTES_MAX)))
    return secret_texts


def _secret_files(config: Config) -> Iterator[Path]:
    """Yield the files that a key ending in `_file` names, and those in the nodes' `secrets`."""
    tree = config.model_dump(mode="json")
    for section in tree.values():
        for key, value in section.items() if isinstance(section, dict) else ():
            if key.endswith("_file") and isinstance(value, str) and value:
                yield config.directory / value
    for node in config.members:
        yield from sorted((config.state_dir(node) / "secrets").glob("*"))


# ---- Cluster state


async def cluster_entries(config: Config) -> list[Entry]:
    """Collect status, history and decisions, or the reason why they cannot be read."""
    nodes, engine = roster(config), config.cluster.engine
    async with store_of(config) as store, singles_of(config) as singles:
        snapshot = await read_snapshot(nodes, store, singles, clock=SystemClock())
        status = answer_of(snapshot, await examiner(config, store)(snapshot))
        entries = [_json_entry("status.json", status, engine)]
        if not snapshot.has_majority:
            return [*entries, Entry("history.txt", "the store has no majority: nothing to read")]
        try:
            history = await read_history(store, limit=EPOCHS_MAX)
            decisions = await read_decisions(store, nodes, last=DECISIONS_MAX)
        except PrimacyError as error:
            return [*entries, Entry("history.txt", f"not read within {READ_WITHIN_S} s: {error}")]
        entries.append(_json_entry("history.json", history, engine))
        entries.append(_json_entry("decisions.json", decisions_answer(decisions), engine))
        return entries


def _json_entry(name: str, answer: Answer, engine: str) -> Entry:
    """Encode an answer without the literals of any SQL in it.

    Findings and decisions can quote a statement, such as one that a replica cannot apply.
    """

    def clean(value: object) -> object:
        if isinstance(value, dict):
            return {key: clean(each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [clean(each) for each in value]
        return clean_message(value, engine) if isinstance(value, str) else value

    encoded = msgspec.json.encode(clean(msgspec.to_builtins(as_json(answer))))
    return Entry(name, msgspec.json.format(encoded, indent=2).decode())


# ---- Host state


def host_entries(config: Config, path: Path) -> list[Entry]:
    entries = [
        Entry("primacy.toml", _user_file(path, TAIL_BYTES)),
        Entry("versions.txt", _versions(config)),
    ]
    entries += [Entry(f"host{name}", _tail(Path(name), TAIL_BYTES)) for name in HOST_FILES]
    for node in config.members:
        directory = config.state_dir(node)
        if directory.is_dir():
            entries += _node_entries(config, node, directory)
    return entries


def _node_entries(config: Config, node: NodeId, directory: Path) -> Iterator[Entry]:
    engine = config.cluster.engine
    for name in (*LOGS, *adapter_for(config).log_files, *STATE_FILES):
        if (directory / name).exists():
            yield Entry(f"{node}/{name}", _without_sql_literals(directory, name, engine))
    unit = f"primacy-{config.cluster.name}-{node}"
    journal = output_of("journalctl", "--no-pager", "-n", "5000", "-u", unit, "-u", f"{unit}-guard")
    yield Entry(f"{node}/journal.txt", clean_lines(journal, engine))
    yield Entry(f"{node}/disk.txt", _disk(directory))
    if node in config.data_nodes:
        yield Entry(f"{node}/page.txt", _page(adapter_for(config).page(config, node)))


def _without_sql_literals(directory: Path, name: str, engine: str) -> str:
    """Return the end of a node's file, without the literals of any SQL in it."""
    path = directory / name
    text = _tail(path, TAIL_BYTES)
    try:
        is_cut = path.stat().st_size > TAIL_BYTES
    except OSError:
        is_cut = True
    if name in SERVER_LOGS:
        return clean_server_log(text, engine, is_cut=is_cut)
    # The first line of a cut file is incomplete, so its literals could not be recognised.
    return clean_lines(text.partition("\n")[2] if is_cut else text, engine)


def _versions(config: Config) -> str:
    lines = [
        f"primacy {version('primacy')}",
        f"python {platform.python_version()}",
        f"kernel {platform.release()} {platform.machine()}",
        *adapter_for(config).versions(config),
    ]
    return "\n".join(lines) + "\n"


def _disk(directory: Path) -> str:
    usage = shutil.disk_usage(directory)
    lines = [f"total {usage.total}", f"used {usage.used}", f"free {usage.free}", ""]
    for path in sorted(directory.iterdir()):
        lines.append(f"{path.name}{'/' if path.is_dir() else f' {path.stat().st_size}'}")
    return "\n".join(lines) + "\n"


def _page(path: Path) -> str:
    """Describe the deadline page and the time left until its deadline."""
    try:
        reader = PageReader(path)
    except Unavailable as error:
        return f"{error.what}\n"
    try:
        page = reader.read()
    finally:
        reader.close()
    remaining_s = (page.deadline_ns - boottime_ns()) / 1e9 if page.deadline_ns else None
    return f"{page}\ndeadline in {remaining_s} s\n"


def _user_file(path: Path, bytes_max: int) -> str:
    """Decode a file as the agent does, so that redaction finds its secrets in any encoding."""
    try:
        return read_text(path)
    except Rejected:
        return _tail(path, bytes_max)


def _tail(path: Path, bytes_max: int) -> str:
    """The end of a file, or why it could not be read."""
    try:
        with path.open("rb") as file:
            excess_bytes = path.stat().st_size - bytes_max
            if excess_bytes > 0:
                file.seek(excess_bytes)
            return file.read(bytes_max).decode(errors="replace")
    except OSError as error:
        return f"not read: {error.strerror}\n"
