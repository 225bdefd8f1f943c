"""Resets server variables that the guarantees depend on after a `SET GLOBAL` changed them."""

from collections.abc import Mapping

import pymysql

from primacy.engines.mariadb.connection import Connection, rows

_AS_SELECTED = {"ON": "1", "OFF": "0"}


def repair_drift(connection: Connection, required: Mapping[str, str], ack_switch: str) -> list[str]:
    """Reset each variable that differs from `required`, and describe what was done.

    `sync_relay_log` is required only while the variable `ack_switch` is on. Both are read in one
    statement because the agent changes them too.
    """
    columns = ", ".join(f"@@global.{name} AS {name}" for name in (*required, ack_switch))
    actual = rows(connection, f"SELECT {columns}")[0]
    reports = []
    for name, wanted in required.items():
        found = "" if actual[name] is None else str(actual[name])
        is_exempt = name == "sync_relay_log" and not actual[ack_switch]
        if is_exempt or found in (wanted, _AS_SELECTED.get(wanted)):
            continue
        outcome = f"it was reset to {wanted!r}"
        try:
            rows(connection, f"SET GLOBAL {name} = %s", int(wanted) if wanted.isdigit() else wanted)
        except pymysql.MySQLError as error:
            if not connection.open:
                raise
            outcome = f"it cannot be reset ({error.args[-1]}), so restart this node's database"
        reports.append(f"{name} was changed to {found!r}, which breaks the guarantees; {outcome}")
    return reports
