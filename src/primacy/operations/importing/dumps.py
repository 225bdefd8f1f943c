"""Runs `pg_dump` and `pg_restore`, and divides a dump into the parts that different roles load.

`primacy import` copies a *source* database into a *target*, a database of this cluster. The
definitions are dumped into a temporary *archive*, and for each `Part` a file beside it lists the
entries that `pg_restore --use-list` is to load. The rows are piped straight from one program to the
other. `NAME` names both the import's own role and its schema.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Literal, NamedTuple, cast

from primacy.config.loader import environment
from primacy.engines.installations import program_version
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.postgresql.connection import PINNED_NAMES
from primacy.engines.seed import Report
from primacy.errors import Rejected, Unavailable
from primacy.operations.importing.catalog import EXTENSIONS
from primacy.operations.importing.record import Record
from primacy.operations.importing.servers import (
    AGAIN,
    NAME,
    PROGRESS_EVERY_S,
    Connection,
    Target,
    column,
    with_local_authorities,
)

ERROR_CHARS_MAX = 600
LOCK_WAIT_S = 60

Part = Literal["foundation", "objects", "grants", "all"]
"""The foundation consists of the schemas and the extensions. The superuser restores it and the
grants. The other objects can run the source's code, so the import's own role, `NAME`, does that."""

# The entries of a dump that are never restored: event triggers, grants on built-in objects, the
# contents of materialized views, and the import's own triggers.
_NEVER = (
    r"(COMMENT - )?EVENT TRIGGER |ACL pg_catalog |MATERIALIZED VIEW DATA "
    rf"|TRIGGER \S+ .+ {NAME} "
)
# These settings make both sides print their definitions alike.
_PRINTING = (
    "-c lc_monetary=C -c TimeZone=UTC -c bytea_output=hex -c standard_conforming_strings=on"
    " -c quote_all_identifiers=off"
)
_LOADING = (
    f"{PINNED_NAMES} -c synchronous_commit=local -c lc_monetary=C -c maintenance_work_mem=256MB"
)
"""The load does not wait for replicas. The later commit that gives the database to its real owner
does, and they then have everything before it."""
_DEFINITIONS = ("--section=pre-data", "--section=post-data", f"--lock-wait-timeout={LOCK_WAIT_S}s")
# Finds REASON and STATEMENT in `could not execute query: ERROR:  REASON ... Command was:
# STATEMENT`.
_FAILURE = re.compile(r"could not execute query: (?:\S+:  )?(.*)(?s:.*?)Command was: \s*(.*)")
_EXTENSION_SCHEMAS = f"""
SELECT nspname FROM pg_namespace WHERE oid IN (SELECT extnamespace FROM ({EXTENSIONS}) AS kept)"""
_CONFIGURATION_TABLES = "SELECT unnest(extconfig)::regclass::text FROM pg_extension"


class Failure(NamedTuple):
    reason: str
    statement: str
    """Only its first line."""


class Dumps:
    """An *archive* is a temporary file with a database's definitions, less what is excluded."""

    def __init__(self, record: Record, source: Connection, target: Target, report: Report) -> None:
        self._record = record
        self._source = source
        self._report = report
        self._programs = _find_programs(target)
        self._source_login = with_local_authorities(record.source) | {"options": _PRINTING}
        self._password = self._source_login.pop("password", "")

    @contextmanager
    def archive(self, *options: str, of: Target | None = None) -> Iterator[Path]:
        """Dump the source, or else a database of the cluster."""
        login = self._source_login
        if of is not None:
            login = {**of.login, "dbname": of.database, "options": f"{PINNED_NAMES} {_PRINTING}"}
        with tempfile.TemporaryDirectory(prefix="primacy-import-") as folder:
            archive = Path(folder, "archive")
            command = self._dump(login, *_DEFINITIONS, *options, f"--file={archive}")
            self._run("reading the schema", command)
            self._divide(archive)
            yield archive

    def script(self, archive: Path) -> str:
        """Return the archive's definitions as SQL text."""
        return self._read(archive, "--no-tablespaces", f"--use-list={archive.with_name('all')}")

    def restore(self, archive: Path, part: Part, target: Target, *options: str) -> list[Failure]:
        """Return the statements that have failed. With `--exit-on-error`, raise instead."""
        user = NAME if part == "objects" else target.login["user"]
        command = self._restore(target, user, f"--use-list={archive.with_name(part)}", *options)
        errors = self._run("creating the schema and its indexes", [*command, str(archive)])
        return [Failure(*each) for each in _FAILURE.findall(errors)]

    def copy_rows(self, snapshot: str, target: Target) -> None:
        """Load the source's rows as of its exported `snapshot`, except extensions' own tables."""
        skipped = column(self._source, _CONFIGURATION_TABLES)
        dump = self._dump(self._source_login, "--section=data", f"--snapshot={snapshot}")
        dump += [f"--exclude-table-data={each}" for each in skipped]
        self._run("loading rows", dump, self._restore(target, NAME, "--exit-on-error"))

    def _dump(self, login: Mapping[str, str], *options: str) -> list[str]:
        """Return the `pg_dump` command for this login, without the excluded schemas.

        An excluded schema remains if an extension needs it. `_divide` drops its own objects.
        """
        command = [str(self._programs / "pg_dump"), f"--dbname={conninfo(login)}", "--no-password"]
        # -B leaves out large objects. Below, -T leaves out tables and -N a whole schema.
        command += ["--format=custom", "--compress=0", "--no-sync", "-B", *options]
        command += ["--no-publications", "--no-subscriptions"]
        needed = column(self._source, _EXTENSION_SCHEMAS)
        for schema in (NAME, *self._record.excluded_schemas):
            quoted = '"' + schema.replace('"', '""') + '"'
            command += ["-T", f"{quoted}.*"] if schema in needed else ["-N", quoted]
        return command

    def _restore(self, target: Target, user: str, *options: str) -> list[str]:
        settings = _LOADING if user == NAME else f"{_LOADING} -c lc_messages=C"
        login = {**target.login, "dbname": target.database, "user": user, "options": settings}
        command = [str(self._programs / "pg_restore"), f"--dbname={conninfo(login)}"]
        return [*command, "--no-password", "--no-tablespaces", *options]

    def _divide(self, archive: Path) -> None:
        """Write the numbers of each part's entries into a file beside the archive."""
        never = _NEVER
        for extension in self._record.excluded_extensions:
            never += f'|(EXTENSION -|COMMENT - EXTENSION) "?{re.escape(extension)}"? '
        included = self._entries(archive, *(f"-N{it}" for it in self._record.excluded_schemas))
        parts: dict[Part, list[str]] = {"foundation": [], "objects": [], "grants": [], "all": []}
        for number, description in self._entries(archive).items():
            if re.match(never, description):
                continue
            if re.match("(DEFAULT )?ACL ", description):
                parts["grants"].append(number)
            elif re.match("(COMMENT - )?(SCHEMA|EXTENSION) ", description):
                parts["foundation"].append(number)
            elif number in included:
                parts["objects"].append(number)
            if number in included:
                parts["all"].append(number)
        for part, numbers in parts.items():
            archive.with_name(part).write_text("\n".join(numbers))

    def _entries(self, archive: Path, *options: str) -> dict[str, str]:
        """Return the descriptions in the archive's table of contents, by the number of the entry.

        A line there looks like `215; 1259 16386 TABLE public users app`.
        """
        listing = self._read(archive, "--list", *options)
        return dict(re.findall(r"(?m)^(\d+); \d+ \d+ (.*)", listing))

    def _read(self, archive: Path, *options: str) -> str:
        output = archive.with_name("output")
        command = [str(self._programs / "pg_restore"), *options, f"--file={output}", str(archive)]
        self._run("reading the schema", command)
        return output.read_bytes().decode(errors="backslashreplace")

    def _run(self, what: str, *commands: list[str]) -> str:
        """Run the programs as a pipeline, and return their messages. Raise if one has given up."""
        variables = environment() | {"LC_ALL": "C", "PGTZ": "UTC"}
        variables |= {"PGPASSWORD": self._password} if self._password else {}
        with ExitStack() as stack:
            errors = stack.enter_context(tempfile.TemporaryFile())
            running: list[subprocess.Popen[bytes]] = []
            for argv in commands:
                process = subprocess.Popen(
                    argv,
                    stdin=running[-1].stdout if running else subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=variables,
                    close_fds=False,  # An inherited descriptor may name the socket's directory.
                )
                stack.callback(stack.enter_context(process).kill)
                running.append(process)
            for each in running[:-1]:  # Otherwise a writer would not notice the end of its reader.
                cast(IO[bytes], each.stdout).close()
            while running[-1].poll() is None:
                self._report(what)
                with suppress(subprocess.TimeoutExpired):
                    running[-1].wait(PROGRESS_EVERY_S)
            has_failed = any(each.wait() for each in reversed(running))
            errors.seek(0)
            text = errors.read().decode(errors="replace")
        # pg_restore also exits with an error after it has merely skipped failed statements.
        has_gone_on = re.search(r"errors ignored on restore: \d+$", text) and _FAILURE.search(text)
        if has_failed and ("--exit-on-error" in commands[-1] or not has_gone_on):
            summary = " ".join(text[:ERROR_CHARS_MAX].split())
            raise Unavailable(f"{what} has failed: {summary}", hint=AGAIN)
        return text


def _find_programs(target: Target) -> Path:
    """Return the directory of a `pg_dump` that has the cluster's major version.

    An older one cannot read the copy, and the dump of a newer one may not load.
    """
    wanted = target.version
    # None stands for PATH.
    places = (target.bin_dir, f"/usr/lib/postgresql/{wanted}/bin", f"/usr/pgsql-{wanted}/bin", None)
    for program in filter(None, (shutil.which("pg_dump", path=it) for it in places if it != "")):
        if program_version(Path(program), None).partition(".")[0] == str(wanted):
            return Path(program).parent
    raise Rejected(
        f"this machine has no pg_dump of version {wanted}",
        hint=f"Install it. On Debian: apt-get install postgresql-client-{wanted}",
    )
