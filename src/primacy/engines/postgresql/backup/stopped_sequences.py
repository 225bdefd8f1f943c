"""Advances the sequences of restored or imported data, in single-user mode."""

from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.sequences import DATABASES, find, statements, warning
from primacy.engines.programs import ProgramFailed


def advance_stopped(server: ScratchServer, exact: int) -> tuple[str, ...]:
    """Advance the sequences of data whose recovery has ended, and return any warning."""
    if not (found := find(server.pgdata, exact)):
        return ()
    unchecked = []
    listing = f"SELECT encode(textsend(oid || ' ' || datname), 'hex') AS result {DATABASES}"
    for oid, _, name in (each.partition(" ") for each in server.names(None, listing)):
        if script := "\n".join(statements(found.get(int(oid), []))):
            try:
                if any(map(int, server.query(name, script))):
                    unchecked.append(name)
            except ProgramFailed as error:
                if error.is_fault_of_host:
                    raise
                unchecked.append(name)
    return (warning(unchecked),) if unchecked else ()
