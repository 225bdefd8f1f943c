"""Streams a snapshot of the source into a new database, with `pg_dump` and `pg_restore`.

The superuser creates the schemas and extensions while nothing else exists, and restores the grants
at the end. The loader restores all that can run the source's code.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, cast

from psycopg.sql import SQL, Identifier

from primacy.config.loader import environment
from primacy.engines.installations import program_version
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.connection import PINNED_NAMES
from primacy.engines.seed import Report
from primacy.errors import Unavailable
from primacy.operations.importing import gate
from primacy.operations.importing.catalog import USER_SCHEMAS
from primacy.operations.importing.servers import AGAIN, NAME, Target, column, composed, value

ERROR_CHARS_MAX = 600
PROGRESS_EVERY_S = 5.0
_ENTRY = r"\d+; \d+ \d+ "
_PARTS = {
    "never": _ENTRY + r"((COMMENT - )?EVENT TRIGGER|ACL pg_catalog|MATERIALIZED VIEW DATA) ",
    "first": _ENTRY + r"(COMMENT - )?(SCHEMA|EXTENSION) ",
    "last": _ENTRY + r"(DEFAULT )?ACL ",
    "owners": _ENTRY,
}
"""Each line of the table of contents belongs to the first part that matches it."""
_LOADING = (
    f"{PINNED_NAMES} -c synchronous_commit=local -c lc_monetary=C -c maintenance_work_mem=256MB"
)
"""The commit that hands the database over waits for replicas, which then have all before it."""
_SCHEMAS = (
    f"SELECT nspname, pg_get_userbyid(nspowner) FROM pg_namespace WHERE oid IN ({USER_SCHEMAS})"
)
EXTENSION_TABLES = """
SELECT format('%I.%I', nspname, relname) FROM pg_extension, unnest(extconfig) AS own
JOIN pg_class c ON c.oid = own JOIN pg_namespace n ON n.oid = relnamespace"""


def find_programs(target: Target, source_version: int) -> Path | None:
    """A dump loads only into a version that is at least that of its `pg_dump`."""
    wanted = target.version
    places = (target.bin_dir, f"/usr/lib/postgresql/{wanted}/bin", f"/usr/pgsql-{wanted}/bin", None)
    for program in filter(None, (shutil.which("pg_dump", path=it) for it in places if it != "")):
        version = program_version(Path(program), None).partition(".")[0]
        if version.isdigit() and source_version <= int(version) <= wanted:
            return Path(program).parent
    return None


class Load:
    def __init__(
        self, source: Mapping[str, str], target: Target, programs: Path, report: Report
    ) -> None:
        self._source = source
        self._target = target
        self._programs = programs
        self._report = report

    def run(self, snapshot: str, owners: Collection[str], without_rows: Sequence[str]) -> None:
        """The database must be empty, and belong to the loader."""
        login = {name: text for name, text in self._source.items() if name != "password"}
        dump = [str(self._programs / "pg_dump"), f"--dbname={conninfo(login)}", "--no-password"]
        dump += ["--format=custom", "--compress=0", "-B", f"--snapshot={snapshot}"]
        dump += ["--no-publications", "--no-subscriptions"]
        with (
            tempfile.TemporaryDirectory(prefix="primacy-import-") as folder,
            self._target.admin(self._target.database) as admin,
        ):
            schema = Path(folder, "schema")
            sections = ("--section=pre-data", "--section=post-data")
            self._pipe("reading the schema", [*dump, *sections, f"--file={schema}"])
            lists = self._divide(schema)
            superuser = self._target.login["user"]
            self._pipe("creating extensions", self._restore(superuser, *lists["first"]))
            lent = [
                (Identifier(name), SQL(", ").join(map(Identifier, {NAME, *owners} - {owner})))
                for name, owner in admin.execute(_SCHEMAS)
            ]
            for each in lent:  # A role cannot be given an object in a schema without this right.
                admin.execute(composed("GRANT ALL ON SCHEMA {} TO {}", *each))
            self._pipe("creating tables", self._restore(NAME, sections[0], *lists["owners"]))
            gate.set_copy(admin, is_closed=True)
            data = [*dump, "--section=data", *(f"--exclude-table-data={it}" for it in without_rows)]
            self._pipe("loading rows", data, self._restore(NAME))
            self._pipe("building indexes", self._restore(NAME, sections[1], *lists["owners"]))
            for each in lent:
                admin.execute(composed("REVOKE ALL ON SCHEMA {} FROM {}", *each))
            self._pipe("restoring grants", self._restore(superuser, *lists["last"]))
            for name in column(admin, _SCHEMAS):
                admin.execute(composed("GRANT USAGE ON SCHEMA {} TO {}", name, NAME))

    def _divide(self, schema: Path) -> dict[str, list[str]]:
        """Return the arguments with which `pg_restore` loads each part."""
        restore, listed = str(self._programs / "pg_restore"), schema.with_name("contents")
        self._pipe("reading the schema", [restore, "--list", f"--file={listed}", str(schema)])
        parts: dict[str, list[bytes]] = {name: [] for name in _PARTS}
        for line in listed.read_bytes().split(b"\n"):
            for name in [n for n, it in _PARTS.items() if re.match(it.encode(), line)][:1]:
                parts[name].append(line.partition(b";")[0] + b"\n")
        for name, lines in parts.items():
            schema.with_name(name).write_bytes(b"".join(lines))
        return {name: [f"--use-list={schema.with_name(name)}", str(schema)] for name in parts}

    def _restore(self, user: str, *arguments: str) -> list[str]:
        login = {**self._target.login, "dbname": self._target.database, "user": user}
        return [
            *(str(self._programs / "pg_restore"), "--no-password", "--exit-on-error"),
            *(
                "--no-tablespaces",
                f"--dbname={conninfo(login | {'options': _LOADING})}",
                *arguments,
            ),
        ]

    def _pipe(self, what: str, *commands: list[str]) -> None:
        """Run the programs, each reading the one before it, and report how the database grows."""
        variables = environment() | {"PGOPTIONS": "-c lc_monetary=C"}
        variables |= {"PGPASSWORD": it} if (it := self._source.get("password")) else {}
        with ExitStack() as stack:
            errors = stack.enter_context(tempfile.TemporaryFile())
            running: list[subprocess.Popen[bytes]] = []
            for argv in commands:
                given = running[-1].stdout if running else subprocess.DEVNULL
                process = subprocess.Popen(
                    argv,
                    stdin=given,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=variables,
                    close_fds=False,  # An inherited descriptor may name the socket's directory.
                )
                stack.callback(stack.enter_context(process).kill)
                running.append(process)
            for each in running[:-1]:  # Otherwise a writer would not notice the end of its reader.
                cast(IO[bytes], each.stdout).close()
            self._wait(what, running[-1])
            if any(each.wait() for each in reversed(running)):
                errors.seek(0)
                text = " ".join(errors.read(ERROR_CHARS_MAX).decode(errors="replace").split())
                raise Unavailable(f"{what} has failed: {text}", hint=AGAIN)

    def _wait(self, what: str, process: "subprocess.Popen[bytes]") -> None:
        while True:
            with suppress(subprocess.TimeoutExpired):
                process.wait(PROGRESS_EVERY_S)
                return
            with self._target.admin() as admin:
                size_bytes = value(admin, "SELECT pg_database_size(%s)", self._target.database)
            self._report(f"{what}: the copy has {size_bytes / 1e6:,.0f} MB")
