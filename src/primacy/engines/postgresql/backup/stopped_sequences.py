"""Advances the sequences of restored or imported data, in single-user mode.

A replay can leave a sequence behind the values that its primary gave out; `../sequences.py`
explains why, and has the SQL.
"""

from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.sequences import DATABASES, find, statements, warning
from primacy.engines.programs import ProgramFailed


def advance_stopped(server: ScratchServer, exact: int) -> tuple[str, ...]:
    """Advance the sequences of data whose recovery has ended, and return any warning.

    Pages up to the LSN `exact` need no advancing. The warning names the databases in which the
    statements failed.
    """
    if not (files_by_database := find(server.pgdata, exact)):
        return ()
    unchecked = []
    # Text is selected in hexadecimal, because it is read from the server's output.
    listing = f"SELECT encode(textsend(oid || ' ' || datname), 'hex') AS result {DATABASES}"
    for oid, _, name in (each.partition(" ") for each in server.names(None, listing)):
        if script := "\n".join(statements(files_by_database.get(int(oid), []))):
            try:
                server.query(name, script)
            except ProgramFailed as error:
                if error.is_fault_of_host:
                    raise
                unchecked.append(name)
    return (warning(unchecked),) if unchecked else ()
