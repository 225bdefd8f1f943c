"""Finds tables that the guarantees cannot cover. Imports, adoption, copies, backups and the running
cluster all use these checks.

They read only the names and headers of files, so they need no server and take no lock. They block.

Such tables either do not use InnoDB or lie outside the data directory. The files show that:

- `.frm` is MariaDB's definition of a table. Its header has the number of the storage engine.
- `.ibd` holds an InnoDB table, and `.isl` is MariaDB's link to one that lies elsewhere.
- `.sdi` is MySQL's definition of a table that does not use InnoDB.
"""

import mmap
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import Rejected
from primacy.sqlwire.quoting import backquoted

NAMES_SHOWN = 10
SYSTEM_SCHEMAS = ("mysql", "sys", "information_schema", "performance_schema")
_ABSOLUTE_FILE = re.compile(rb"/[\w ./@#+=,-]{1,512}?\.ibd")
_FRM_MAGIC = b"\xfe\x01"
# Numbers of storage engines in a `.frm` file. Higher ones than the last belong to plugins.
_FRM_INNODB = 12
_FRM_PARTITIONED = 20
_FRM_LAST_BUILT_IN = 42


class Table(NamedTuple):
    schema: str
    name: str

    def __str__(self) -> str:
        return ".".join(
            each if re.fullmatch(r"[a-zA-Z_]\w*", each) else backquoted(each) for each in self
        )


class Obstacle(NamedTuple):
    """Something in the data that a cluster cannot keep safe."""

    problem: str
    remedy: str


class _Dictionary(msgspec.Struct):
    name: str
    schema_ref: str


class _SdiFile(msgspec.Struct):
    """MySQL's description of a table. Only InnoDB keeps it in the table's own file instead."""

    dd_object: _Dictionary


RESERVED_NAME = Obstacle("the database name `primacy` is reserved", "Move its tables and drop it.")


def not_innodb(tables: list[Table]) -> list[Obstacle]:
    statements = (f"`ALTER TABLE {each} ENGINE = InnoDB`" for each in tables[:NAMES_SHOWN])
    rest = ", and likewise the others" if len(tables) > NAMES_SHOWN else ""
    return _about(tables, "do not use InnoDB", f"Run {', '.join(statements)}{rest}.")


def outside(tables: list[Table]) -> list[Obstacle]:
    return _about(tables, "are outside the data directory", "Recreate them without DATA DIRECTORY.")


def _about(tables: list[Table], problem: str, remedy: str) -> list[Obstacle]:
    names = ", ".join(map(str, tables[:NAMES_SHOWN]))
    more = f" and {len(tables) - NAMES_SHOWN} more" if len(tables) > NAMES_SHOWN else ""
    return [Obstacle(f"these tables {problem}: {names}{more}", remedy)] if tables else []


def obstacles(data: Path, variables: Mapping[str, str]) -> list[Obstacle]:
    """Check a data directory of either engine. `variables` are the configured ones."""
    # Plugin engines are accepted if the configuration enforces an engine other than InnoDB.
    allows_plugins = variables.get("enforce_storage_engine", "InnoDB").lower() not in ("innodb", "")
    other_engines: list[Table] = []
    linked: list[Table] = []
    for folder in user_schemas(data):
        with suppress(FileNotFoundError):  # The database was dropped meanwhile.
            names = {name for name in os.listdir(folder) if not name.startswith("#")}  # noqa: PTH208 - much faster with many tables.
            other_engines += _not_innodb(folder, names, allows_plugins=allows_plugins)
            linked += [_named_by(folder / name) for name in names if name.endswith(".isl")]
    return [*not_innodb(sorted(other_engines)), *outside(sorted(linked))]


def outside_mysql(data: Path) -> list[Obstacle]:
    """Find MySQL's tables outside the data directory.

    Only its dictionary names their files, so that is searched as text. It can still contain the
    names of dropped tables, whose files are gone.
    """
    if not (data / "mysql.ibd").is_file() or not (data / "mysql.ibd").stat().st_size:
        return []
    with (
        (data / "mysql.ibd").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as dictionary,
    ):
        paths = {Path(each.decode()) for each in _ABSOLUTE_FILE.findall(dictionary)}
    return outside(sorted(_named_by(path) for path in paths if os.path.isfile(path)))  # noqa: PTH113 - it never raises.


def has_reserved_name(data: Path) -> bool:
    """Return whether the data has a database `primacy` that no cluster created."""
    names = {path.stem for path in (data / "primacy").glob("*") if path.suffix != ".opt"}
    return bool(names) and not names & {"epochs", "heartbeat", "marker", "health"}


def refuse(found: list[Obstacle], action: str) -> None:
    """Raise `Rejected` if there are obstacles. The message begins with `action`."""
    if found:
        raise Rejected(
            f"{action}: {'; '.join(each.problem for each in found)}",
            hint=" ".join(each.remedy for each in found),
        )


def require_copyable(settings: MariaDbSettings) -> None:
    """Raise `Rejected` if MySQL's clone plugin would copy some tables without their rows."""
    refuse(obstacles(settings.layout.data, settings.further), "a copy would lack rows")


def user_schemas(data: Path) -> list[Path]:
    return [
        path
        for path in data.iterdir()
        if path.name not in (*SYSTEM_SCHEMAS, "lost+found")
        and not path.name.startswith(("#", "."))
        and path.is_dir()
    ]


def _not_innodb(folder: Path, names: set[str], *, allows_plugins: bool) -> Iterator[Table]:
    for name in names:
        with suppress(FileNotFoundError, msgspec.DecodeError):  # It is being created or dropped.
            if name.endswith(".sdi"):
                found = msgspec.json.decode((folder / name).read_bytes(), type=_SdiFile).dd_object
                yield Table(found.schema_ref, found.name)
            elif name.endswith(".frm") and f"{name[:-4]}.ibd" not in names:
                engine = _engine_in(folder / name)
                is_plugin = engine > _FRM_LAST_BUILT_IN
                if engine != _FRM_INNODB and not (is_plugin and allows_plugins):
                    yield _named_by(folder / name)


def _engine_in(definition: Path) -> int:
    """Return the engine's number from MariaDB's definition of a table. A view counts as InnoDB."""
    with definition.open("rb") as file:
        header = file.read(64)
    if len(header) < 64 or not header.startswith(_FRM_MAGIC):
        return _FRM_INNODB
    # Byte 3 is the table's engine, and byte 61 that of its partitions.
    return header[61] if header[3] == _FRM_PARTITIONED else header[3]


def _named_by(path: Path) -> Table:
    """Return the table to which a file belongs. In its name, `@002d` stands for `-`, and so on."""

    def decoded(name: str) -> str:
        return re.sub(r"@([0-9a-f]{4})", lambda found: chr(int(found[1], 16)), name)

    return Table(decoded(path.parent.name), decoded(path.stem))
