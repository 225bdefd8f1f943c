"""Downloads a consistent copy of a node's database as a plain SQLite file.

It uses the clone protocol, so the node keeps serving and may be on another host.
"""

import os
import tempfile
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import apsw

from primacy.engines.api import ProgressSink
from primacy.engines.sqlite.clone import EXPORTER
from primacy.engines.sqlite.clone_download import Download, receive_copy
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.engines.sqlite.storage.connection import open_copy
from primacy.engines.sqlite.storage.schema import OWN, SITE
from primacy.engines.sqlite.storage.wal_sync import sync_in_steps
from primacy.errors import Rejected, Unavailable
from primacy.model import NodeId
from primacy.runtime.files import sync_directory
from primacy.runtime.threads import to_its_end
from primacy.sqlwire import shards
from primacy.sqlwire.quoting import quoted


async def export_database(
    settings: SqliteSettings,
    donor: NodeId,
    target: Path,
    progress: ProgressSink,
    *,
    keep_site: bool = False,
) -> str:
    """Replace `target` atomically, and return the GTID set that the copy contains.

    `donor` is the node to copy. `keep_site` is as for `make_plain`.
    """
    with tempfile.TemporaryDirectory(prefix=".export-", dir=target.parent) as scratch:
        copy = Path(scratch) / "copy"
        with closing(Download(copy, donor)) as download:
            download.begin(None)  # There is no node's directory to clear.
            # The request is made under a name that no node can have.
            await receive_copy(replace(settings, node=EXPORTER), donor, download, progress)
        await to_its_end(partial(make_plain, copy, keep_site=keep_site))
        copy.replace(target)
    sync_directory(target.parent)
    return download.offer.gtids if download.offer else ""


def check_target(target: Path, *, may_replace: bool) -> None:
    if target.exists() and not target.is_file():
        raise Rejected(f"{target} is not a regular file", hint="Give the name of a new file.")
    if not os.access(target.parent, os.W_OK):
        raise Rejected(f"{target.parent} is not a writable directory", hint="Choose another one.")
    if target.exists() and not may_replace:
        raise Rejected(f"{target} exists", hint="Choose another name, or replace it with --force.")
    for journal in (Path(f"{target}-wal"), Path(f"{target}-journal")):
        if journal.exists():
            raise Rejected(
                f"{journal} exists, and SQLite would apply it to the exported file",
                hint="Close the programs that use the database, or choose another name.",
            )


def make_plain(
    path: Path, *, keep_site: bool = False, keep_shard: bool = False, keep: Collection[str] = ()
) -> None:
    """Remove primacy's tables from a copy and take it out of WAL mode, durably.

    `keep_site` keeps those that the copy needs in order to join linked sites, and `keep_shard`
    those that it needs in order to serve as a shard. `keep` names further tables.
    """
    own = f"SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB '{OWN}*'"
    try:
        with closing(open_copy(path)) as copy:
            copy.pragma("secure_delete", "on")
            for (name,) in list(copy.execute(own)):
                prefixes: tuple[str, ...] = (SITE,) if keep_site else ()
                if keep_shard:
                    prefixes += (shards.PREFIX,)
                if name not in keep and not name.startswith(prefixes):
                    copy.execute(f"DROP TABLE {quoted(name)}")
    except apsw.Error as error:
        raise Unavailable(f"the copy cannot be written: {error}", hint="Check the disk.") from error
    sync_in_steps(path)
