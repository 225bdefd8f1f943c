"""What an import remembers between commands.

The *record* is a file beside the configuration, with the source's login and the options. The
*ledger* is the comment on the loader's role, and lists what the import has created in the cluster.
It exists before anything else is created on either side, and is removed last. An import can
therefore be undone without its record, and so can a rehearsal that was killed.

The *source* is the database that is imported, and the *copy* its counterpart in the cluster. The
*loader* is the temporary role, called `NAME`, that fills the copy. A *rehearsal* is a trial of the
import without rows.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
from psycopg.sql import Literal

from primacy.errors import Corrupt, NotFound
from primacy.operations.importing.catalog import leave_out
from primacy.operations.importing.servers import NAME, Connection, composed, connect_source, value
from primacy.runtime.features import check_version
from primacy.runtime.files import replace_file

RECORD_NAME = "import.json"
FORMAT = 2


class Record(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    source: dict[str, str]
    """The parameters of libpq for connecting to it."""
    is_offline: bool
    """Whether the source is closed to writes before the load, instead of being followed."""
    database: str = ""
    """The name of the copy, if one was chosen."""
    excluded_schemas: tuple[str, ...] = ()
    excluded_extensions: tuple[str, ...] = ()
    merged_roles: tuple[str, ...] = ()
    """The source's roles that the user has declared to be the cluster's roles of those names."""
    digest: str = ""
    """A hash of both sides' definitions when last compared, or empty until the load has ended."""
    differences: tuple[str, ...] = ()
    """What that comparison has found."""
    roles_digest: str = ""
    """A hash of the source's roles and settings when they were last copied."""
    new_roles: tuple[str, ...] = ()
    """Only for imports of format 1, which began without a ledger."""

    @property
    def copy_name(self) -> str:
        return self.database or self.source["dbname"]

    @property
    def address(self) -> str:
        return f"{self.source['host']}:{self.source.get('port', '5432')}/{self.source['dbname']}"

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        """Connect to the source. The queries of `catalog.py` then skip what is excluded."""
        with connect_source(self.source) as source:
            leave_out(source, self.excluded_schemas, self.excluded_extensions)
            yield source


class Ledger(msgspec.Struct, frozen=True):
    source_address: str
    copy_name: str
    new_roles: tuple[str, ...] = ()
    is_rehearsal: bool = False


def read_record(directory: Path) -> Record:
    hint = "To undo an import without its record, run `primacy import URL --cancel`."
    try:
        record = msgspec.json.decode((directory / RECORD_NAME).read_bytes(), type=Record)
    except FileNotFoundError:
        hint = f"Begin with `primacy import postgresql://USER@HOST/DATABASE --dry-run`. {hint}"
        raise NotFound(f"no import is under way in {directory}", hint=hint) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(f"{directory / RECORD_NAME} is damaged: {error}", hint=hint) from None
    check_version(directory / RECORD_NAME, record.format, FORMAT)
    return msgspec.structs.replace(record, format=FORMAT)


def write_record(directory: Path, record: Record) -> None:
    replace_file(directory / RECORD_NAME, [msgspec.json.encode(record)], mode=0o600)


def has_loader(admin: Connection) -> bool:
    return bool(value(admin, f"SELECT to_regrole('{NAME}')::oid"))


def read_ledger(admin: Connection, record: Record) -> Ledger:
    """Return the cluster's ledger, or if it has none, the one that follows from the record."""
    comment = value(admin, f"SELECT shobj_description(to_regrole('{NAME}'), 'pg_authid')")
    try:
        return msgspec.json.decode(comment or "", type=Ledger)
    except msgspec.DecodeError:
        return Ledger(record.address, record.copy_name, record.new_roles)


def write_ledger(admin: Connection, ledger: Ledger) -> None:
    """Store the ledger, after creating the loader unless it exists."""
    with admin.transaction():
        if not has_loader(admin):
            admin.execute(f"CREATE ROLE {NAME} LOGIN")
        comment = Literal(msgspec.json.encode(ledger).decode())
        admin.execute(composed("COMMENT ON ROLE {} IS {}", NAME, comment))
