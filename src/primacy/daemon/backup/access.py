"""Opens the archive that a configuration or a command line names."""

import asyncio
import io
import re
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import ParamSpec, TypeVar

from primacy.backup.archive import Archive, check_owner, create_label, read_label
from primacy.backup.location import parse_location
from primacy.backup.state import CREATED_KEY, OWNER_KEY
from primacy.backup.storage import STAGING, Storage
from primacy.config import Config, ConfigRejected
from primacy.config.backup import Backup
from primacy.config.secret import token_in, token_problems
from primacy.coordination.api import Put, Store, Txn, absent
from primacy.errors import Rejected, Unavailable
from primacy.textfile import read_text

P = ParamSpec("P")
T = TypeVar("T")

_ASSIGNMENT = re.compile(r"""(?:export\s+)?([A-Za-z_]+)\s*=\s*(["']?)(.+?)\2(?:\s+#.*)?""")


async def in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but storage that hangs cannot keep the process from exiting."""
    result: Future[T] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(work(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - raised again in the caller.
                result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


def read_credentials(path: Path) -> dict[str, str]:
    credentials = {}
    for number, line in enumerate(map(str.strip, read_text(path).splitlines()), 1):
        if found := _ASSIGNMENT.fullmatch(line):
            credentials[found[1].lower()] = found[3]
        elif line and not line.startswith("#"):
            raise Rejected(
                f"line {number} of {path} is not NAME=VALUE",
                hint="Write lines such as AWS_ACCESS_KEY_ID=...",
            )
    if not credentials:
        raise Rejected(
            f"{path} contains no credentials", hint="Write lines such as AWS_ACCESS_KEY_ID=..."
        )
    return credentials


def storage_of(settings: Backup, directory: Path) -> Storage:
    name = settings.credentials_file
    credentials = read_credentials(directory / name) if name else {}
    return Storage(parse_location(settings.url, directory), credentials)


def passphrase_of(settings: Backup, directory: Path) -> str:
    if not settings.key_file:
        return ""
    path = directory / settings.key_file
    if problems := tuple(token_problems(path, "backup.key_file")):
        raise ConfigRejected("the archive's key", problems)
    return token_in(path)


def open_archive(settings: Backup, directory: Path) -> Archive:
    return Archive(storage_of(settings, directory), passphrase_of(settings, directory))


def check_unused(config: Config) -> None:
    """Check, before a cluster is created, that it will be able to start its archive."""
    passphrase_of(config.backup, config.directory)
    storage, probe = storage_of(config.backup, config.directory), STAGING + secrets.token_hex(8)
    check_owner(read_label(storage), "", storage.url)
    storage.create_directory()
    storage.put(probe, io.BytesIO())
    storage.delete(probe)


async def own_archive(config: Config, store: Store) -> Archive:
    """Open the archive for writing, and create it the first time.

    The owner's id is a key in the store, so it survives `primacy recover` but not a restore.
    """
    await store.txn(Txn((absent(OWNER_KEY),), (Put(OWNER_KEY, secrets.token_hex(16).encode()),)))
    owner = (await store.range(OWNER_KEY)).items[0].value.decode()
    url = config.backup.url.encode()
    must_exist = [each.value for each in (await store.range(CREATED_KEY)).items] == [url]
    archive = await in_thread(_own_archive, config, owner, must_exist=must_exist)
    if not must_exist:
        await store.txn(Txn(then=(Put(CREATED_KEY, url),)))
    return archive


def _own_archive(config: Config, owner: str, *, must_exist: bool) -> Archive:
    storage = storage_of(config.backup, config.directory)
    passphrase = passphrase_of(config.backup, config.directory)
    if read_label(storage) is None:
        if must_exist:
            raise Unavailable(
                f"the archive at {storage.url} has disappeared",
                hint="Mount it on every data node. If it is lost, run"
                " `primacy backup create --new-archive`.",
            )
        create_label(storage, passphrase, config.cluster.name, config.cluster.engine, owner)
    archive = Archive(storage, passphrase)
    check_owner(archive.label, owner, storage.url)
    return archive
