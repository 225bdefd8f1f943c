"""Stores the declarations of routines on a shard, where routers read them with the catalog.

A *declaration* is the user's promise about which rows a routine uses (`admin/routines.py`).
"""

from collections.abc import Iterable
from dataclasses import astuple

from primacy.sharding.query.catalog.model import ROUTINES_TABLE, RoutineDeclaration
from primacy.sharding.sessions import ShardSession


def store_declarations(session: ShardSession, declarations: Iterable[RoutineDeclaration]) -> None:
    """Replace all of the shard's declarations, creating their table if necessary."""
    is_postgresql = session.engine == "postgresql"
    table = f"primacy_shard.{ROUTINES_TABLE}" if is_postgresql else ROUTINES_TABLE
    create = (
        f"CREATE TABLE IF NOT EXISTS {table} (name varchar(255) PRIMARY KEY,"
        " table_name varchar(255) NOT NULL, parameter_name varchar(255) NOT NULL)"
    )
    session.execute(f"{create}; GRANT SELECT ON {table} TO PUBLIC" if is_postgresql else create)
    marks = ", ".join([session.placeholder] * 3)
    with session.transaction():
        session.execute(f"DELETE FROM {table}")
        session.executemany(f"INSERT INTO {table} VALUES ({marks})", map(astuple, declarations))
