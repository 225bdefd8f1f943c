"""The statements that create the first user and its database in single-user mode."""

import os

from primacy.engines.first_user import FirstUser
from primacy.sqlwire.scram import SALT_BYTES, verifier_of

_SKIP_SYSTEM_OIDS = (
    "DO $$ BEGIN WHILE pg_nextoid('pg_authid', 'oid', 'pg_authid_oid_index') < 16384"
    " LOOP END LOOP; END $$"
)
"""Uses up the OIDs below 16384.

Single-user mode would otherwise assign one of those, and tools would take the user and its database
for the system's own objects.
"""


def verifier(password: str) -> str:
    """Return the SCRAM verifier of a password, with a new salt."""
    return str(verifier_of(password, salt=os.urandom(SALT_BYTES)))


def creations(user: FirstUser) -> list[str]:
    """Return the lines of SQL that create the user and its database.

    If imported data already has one of them, that line fails and changes nothing.
    """
    name = f'"{user.name}"'
    return [
        _SKIP_SYSTEM_OIDS,
        f"CREATE ROLE {name} LOGIN PASSWORD '{user.verifier}'",
        f"CREATE DATABASE {name} OWNER {name}",
    ]


def check(user: FirstUser) -> str:
    """Return a statement that fails unless the role and the database exist."""
    return (
        f"DO $$ BEGIN PERFORM FROM pg_roles, pg_database WHERE rolname = '{user.name}'"
        f" AND datname = rolname; IF NOT FOUND THEN RAISE 'the user and database {user.name}"
        " could not be created'; END IF; END $$"
    )
