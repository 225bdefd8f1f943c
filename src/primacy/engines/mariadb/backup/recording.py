"""Asks a running server for the values of the variables that an archive records.

A restore replays the binary log under the same values. `RECORDED` names the variables on which the
result depends.
"""

from collections.abc import Mapping
from pathlib import Path

from primacy.engines.archiving import Settings
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.option_names import bare
from primacy.engines.mariadb.variables import FOR_CLIENTS, OWN_LIBRARIES, RECORDED, ZONE

_LIBRARIES = (
    "SELECT DISTINCT PLUGIN_LIBRARY AS name FROM information_schema.PLUGINS"
    " WHERE PLUGIN_LIBRARY IS NOT NULL ORDER BY 1"
)


def values_of(sql: Connection) -> dict[str, str]:
    variables = rows(sql, "SHOW GLOBAL VARIABLES WHERE Variable_name IN %s", tuple(RECORDED))
    return {str(each["Variable_name"]): str(each["Value"] or "") for each in variables}


def read_settings(sql: Connection, configured: Mapping[str, str]) -> Settings:
    """Return the recorded variables, which of them are `configured`, and the plugin libraries.

    The name of the host's time zone is added under `ZONE`, if `/etc/localtime` is a link to one.
    The libraries that primacy loads itself are left out.
    """
    given = {name.removeprefix("loose_"): text for name, text in configured.items()}
    values = values_of(sql) | {name: text for name, text in given.items() if name in FOR_CLIENTS}
    _, has_zone_name, zone = str(Path("/etc/localtime").resolve()).partition("/zoneinfo/")
    libraries = (str(each["name"]) for each in rows(sql, _LIBRARIES))
    configured_names = set(map(bare, configured))
    return Settings(
        values=values | ({ZONE: zone} if has_zone_name else {}),
        configured=tuple(sorted(configured_names & values.keys())),
        libraries=tuple(each for each in libraries if each not in OWN_LIBRARIES),
    )
