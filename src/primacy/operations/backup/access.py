"""Opens the archive that a configuration or a command line names.

An archive's *label* is a small object in it that names its *owner*, the one cluster that may write
there. The store has the cluster's own id as an owner under `OWNER_KEY`, and under `CREATED_KEY` the
URL at which it has created an archive. If the label is missing there, the archive has been lost,
and is not silently replaced by an empty one.
"""

import asyncio
import io
import secrets
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from primacy.backup.archive import LABEL, Archive, check_owner, create_label, read_label
from primacy.backup.credentials import resolved_credentials
from primacy.backup.location import parse_location
from primacy.backup.parallel import spawn
from primacy.backup.state import CREATED_KEY, OWNER_KEY
from primacy.backup.storage import STAGING, Storage
from primacy.config import Config, ConfigRejected
from primacy.config.backup import Backup
from primacy.config.secret import token_in, token_problems
from primacy.coordination.api import Put, Store, Txn, absent
from primacy.engines.archiving import encodable
from primacy.engines.seed import Report
from primacy.errors import PrimacyError, Unavailable
from primacy.operations.backup.machines import check_machine

# How long a mere check of the storage retries a failed request.
CHECK_RETRY_S = 8.0


async def in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but storage that hangs cannot keep the process from exiting."""
    return await asyncio.wrap_future(spawn(partial(work, *args, **kwargs)))


def reason_of(error: Exception) -> str:
    """One line about an error, without its hint."""
    if isinstance(error, ConfigRejected):
        return "; ".join(map(str, error.problems))
    return encodable(error.what if isinstance(error, PrimacyError) else str(error))


def _ignore(_reason: str) -> None:
    return


def storage_of(settings: Backup, directory: Path, on_retry: Report = _ignore) -> Storage:
    name = settings.credentials_file
    credentials = resolved_credentials(directory / name) if name else {}
    storage = Storage(parse_location(settings.url, directory), credentials)
    storage.on_retry = on_retry
    return storage


def passphrase_of(settings: Backup, directory: Path) -> str:
    """Return the passphrase in the key file, or an empty string if the archive is not encrypted."""
    if not settings.key_file:
        return ""
    path = directory / settings.key_file
    if problems := tuple(token_problems(path, "backup.key_file")):
        raise ConfigRejected("the archive's key", problems)
    return token_in(path)


def open_archive(settings: Backup, directory: Path, on_retry: Report = _ignore) -> Archive:
    return Archive(storage_of(settings, directory, on_retry), passphrase_of(settings, directory))


def check_unused(config: Config) -> None:
    """Check, before a cluster is created, that it will be able to start its archive."""
    passphrase_of(config.backup, config.directory)
    storage = storage_of(config.backup, config.directory)
    probe = STAGING + secrets.token_hex(8)
    storage.retry_for_s = CHECK_RETRY_S
    # The cluster has no id as an owner yet, so any existing label is refused as another's.
    check_owner(read_label(storage), "", storage.url)
    storage.create_directory()
    # Writing and deleting an empty object proves that the storage is writable.
    storage.put(probe, io.BytesIO(), replace=False)
    storage.delete(probe)


def check_directory_unused(config: Config) -> None:
    """Refuse an archive of another cluster that this host can see without asking a server.

    The nodes may be elsewhere, so a directory that is missing or unreadable here is no mistake.
    """
    if not (location := parse_location(config.backup.url, config.directory)).bucket:
        with suppress(Unavailable, OSError), closing(Storage(location, {})) as storage:
            storage.retry_for_s = 0.0
            check_owner(read_label(storage), "", storage.url)


async def own_archive(
    config: Config, node: str, store: Store, on_retry: Report = _ignore
) -> Archive:
    """Open the archive for writing, and create it the first time.

    The owner's id is a key in the store, so it survives `primacy recover` but not a restore. It
    is on any copy of the nodes' disks too, so `node` must also be on a confirmed machine.
    """
    await check_machine(store, config.backup.url, node)
    await store.txn(Txn((absent(OWNER_KEY),), (Put(OWNER_KEY, secrets.token_hex(16).encode()),)))
    owner = (await store.range(OWNER_KEY)).items[0].value.decode()
    url = config.backup.url.encode()
    must_exist = [each.value for each in (await store.range(CREATED_KEY)).items] == [url]
    archive = await in_thread(partial(_own_archive, config, owner, on_retry, must_exist=must_exist))
    if not must_exist:
        await store.txn(Txn(then=(Put(CREATED_KEY, url),)))
    return archive


def _own_archive(config: Config, owner: str, on_retry: Report, *, must_exist: bool) -> Archive:
    """Open the archive, or create a missing one."""
    storage = storage_of(config.backup, config.directory, on_retry)
    passphrase = passphrase_of(config.backup, config.directory)
    if (is_missing := read_label(storage) is None) and must_exist:
        raise Unavailable(
            f"the archive at {storage.url} has disappeared",
            hint="Mount it on every data node. If it is lost, or only its"
            f" {LABEL} is, run `primacy backup create --new-archive`.",
        )
    if is_missing:
        cluster = config.cluster
        create_label(storage, passphrase, cluster.name, cluster.engine, owner)
    archive = Archive(storage, passphrase)
    check_owner(archive.label, owner, storage.url)
    if is_missing:
        # If only the label was lost, the archive was opened from its spare copy. Write it again.
        archive.save_label(LABEL)
    return archive
