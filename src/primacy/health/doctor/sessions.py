"""The check `sessions`: stored code that makes a switchover end sessions which never call it.

In session mode, the router moves a client's session to the new primary, provided that it knows the
session's state. It lists the stored code that makes this unknown for a whole database.
"""

from collections.abc import Iterator

from primacy.health.doctor.results import ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence

OBJECTS_SHOWN = 5


def check_sessions(evidence: Evidence) -> Iterator[Finding]:
    for database in dict.fromkeys(each.database for each in evidence.blocking_code):
        code = (each for each in evidence.blocking_code if each.database == database)
        reasons = [f"{each.name}, because {each.detail}" for each in code]
        more = f" and {len(reasons) - OBJECTS_SHOWN} more" if len(reasons) > OBJECTS_SHOWN else ""
        yield warning(
            f"stored code keeps sessions of database {database} from moving in a switchover: "
            + "; ".join(reasons[:OBJECTS_SHOWN])
            + more,
            "Change that code, or list the settings that it can set in router.custom_settings.",
        )
    is_moving = evidence.config.router.mode == "session"
    yield ok("no stored code keeps sessions from moving" if is_moving else "session mode is off")
