"""Creates and inspects the data directory of a SQLite node.

    data/primacy.json    the owning cluster and the incarnation
    data/NAME.sqlite     the database
    data/log/            the replication log

A new directory is installed by an atomic rename. Data that primacy did not create is left alone.
"""

import shutil
from contextlib import closing
from pathlib import Path

from primacy.engines.api import ServerState
from primacy.engines.directory import DataDirectory, Mark, new_incarnation
from primacy.engines.layout import Layout
from primacy.engines.seed import discard_seed, move_seed, require_seed
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings, open_copy
from primacy.engines.sqlite.storage.schema import LOCAL
from primacy.engines.sqlite.storage.wal_sync import sync_in_steps
from primacy.model import NodeId
from primacy.replication.log.log import Log, LogLimits
from primacy.runtime.files import sync_file
from primacy.telemetry import ignore

ENGINE = "sqlite"
LOG_NAME = "log"


class Directory(DataDirectory[Mark]):
    """A node's data directory. Its methods block, so call them in a thread."""

    def __init__(self, layout: Layout, *, cluster: str, node: NodeId, database: str) -> None:
        super().__init__(layout, cluster=cluster, node=node, engine=ENGINE, marks=Mark)
        self._database = database

    def make_empty(self, seed: Path | None = None) -> None:
        """Create an empty log, and a database that is empty or a copy of `seed`."""
        self.check_is(ServerState.ABSENT)
        incoming = self.clear_incoming()
        path = database_in(incoming, self._database)
        if seed is not None:
            require_seed(seed)
            shutil.copyfile(seed, path)
            sync_in_steps(path)
        self._adopt_database(path)
        if seed is not None:
            discard_seed(seed)

    def adopt_seed(self, seed: Path) -> None:
        """Replace the data with an empty log and the database `seed`, which is moved."""
        path = database_in(self.clear_incoming(), self._database)
        move_seed(seed, path)
        self._adopt_database(path)

    def _adopt_database(self, path: Path) -> None:
        """Prepare the database in `incoming`, give it an empty log, and install the directory."""
        if path.exists():
            with closing(open_copy(path)) as copy:
                # This table of primacy's has a position in the log that the data came from.
                copy.execute(f"DROP TABLE IF EXISTS {LOCAL}")
        # Opening the database and the log creates whichever is missing, and the position's table.
        Applier(path, StorageSettings()).close()
        Log.open(path.parent / LOG_NAME, limits=LogLimits(), events=ignore).close()
        sync_file(path)
        self.adopt_incoming()

    def adopt_incoming(self) -> None:
        """Install `incoming` as `data` with a new incarnation, and move the old data aside."""
        mark = Mark(
            engine=self.engine,
            cluster=self.cluster,
            node=self.node,
            incarnation=new_incarnation(),
        )
        self.adopt(mark)


def database_in(folder: Path, name: str) -> Path:
    return folder / f"{name}.sqlite"
