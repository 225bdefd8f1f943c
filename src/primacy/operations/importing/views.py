"""Refreshes the materialized views of a database that `primacy import` has copied into the cluster.

`source` is a connection to the original database, and `copy` one to the cluster's. A view's result
can depend on settings such as the time zone, so the refresh uses those that the import's login has
on the source.
"""

from collections.abc import Sequence

import psycopg

from primacy.engines.postgresql.initial_settings import DECIDE_RESULTS
from primacy.engines.seed import Report
from primacy.operations.importing.catalog import Relation
from primacy.operations.importing.servers import Connection, composed, reason_of

_LOGINS_SETTINGS = """
SELECT name, reset_val FROM pg_settings WHERE lower(name) = ANY (%s)
UNION ALL SELECT option_name, current_setting(option_name)
FROM pg_db_role_setting, pg_options_to_table(setconfig)
WHERE setrole = (SELECT oid FROM pg_roles WHERE rolname = session_user) AND option_name ~ '[.]'
  AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
  AND option_name NOT IN (SELECT name FROM pg_settings)"""
"""What can change a result: built-in settings, and the login's own, such as `app.tenant`."""


def refresh(
    source: Connection, copy: Connection, found: Sequence[Relation], report: Report
) -> list[tuple[Relation, psycopg.Error]]:
    """Fill the views that are filled on the source, and return those that fail.

    It must be the last work in a transaction of `copy`, whose settings it changes.

    A view can read another through a function, which no catalog shows. All are therefore emptied
    first, and one that meets an empty view is tried again after the others.
    """
    views = [each for each in found if each.kind == "m"]
    if not views:
        return []
    for setting in source.execute(_LOGINS_SETTINGS, [sorted(DECIDE_RESULTS)]):
        copy.execute("SELECT pg_catalog.set_config(%s, %s, true)", setting)
    for view in views:
        copy.execute(composed("REFRESH MATERIALIZED VIEW {} WITH NO DATA", view.sql))
    pending_views = [each for each in views if each.is_populated]
    while True:
        failures: list[tuple[Relation, psycopg.Error]] = []
        for view in pending_views:
            report(f"refreshing {view}")
            try:
                with copy.transaction():
                    copy.execute(composed("REFRESH MATERIALIZED VIEW {}", view.sql))
            except psycopg.Error as error:
                if copy.broken:
                    raise
                failures.append((view, error))
        if len(failures) == len(pending_views):
            return failures
        pending_views = [view for view, _ in failures]


def describe(view: Relation, error: psycopg.Error) -> tuple[str, str]:
    """Return the problem and its remedy."""
    remedy = "Repair it, or empty it on the source with REFRESH MATERIALIZED VIEW ... WITH NO DATA."
    if isinstance(error, psycopg.errors.UndefinedTable | psycopg.errors.UndefinedFunction):
        remedy = "Run ALTER FUNCTION ... SET search_path = public for the functions that it calls."
    return f"the cluster cannot refresh {view}: {reason_of(error)}", remedy
