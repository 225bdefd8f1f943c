"""The checks after a step: the cluster heals itself, or `status` gives a remedy that works."""

import json
import re
import shlex
import time
from collections.abc import Callable
from typing import Any

from tests.integration.administrator.administrator import WITHIN_S, Administrator, becomes_true

from primacy.errors import Unavailable
from primacy.model import NodeId

SETTLE_S = 10
"""How long a finding may outlast its cause."""
Finding = dict[str, Any]


def status(admin: Administrator) -> dict[str, Any]:
    done = admin.primacy("status", "--json")
    answer = json.loads(done.stdout)
    return answer if "problems" in answer else {"problems": [done.stdout], "epoch": 0}


def check_writable(admin: Administrator) -> None:
    def is_writable() -> bool:
        since_s = time.monotonic()
        return becomes_true(lambda: admin.ledger.newest_sent_s > since_s)

    _heals(admin, is_writable, "the cluster accepts no writes")


def check_healthy(admin: Administrator) -> None:
    """All nodes are in sync, and `status` has nothing left to complain about."""

    def is_ready() -> bool:
        try:
            admin.cluster.wait_until_ready()
        except Unavailable as error:
            admin.ledger.last_error = error.what
            return False
        return True

    def is_quiet() -> bool:
        return becomes_true(lambda: not _lasting_problems(admin), SETTLE_S)

    _heals(admin, is_ready, "the cluster is not healthy")
    _heals(admin, is_quiet, "status still reports a problem")


def check_nothing_lost(admin: Administrator) -> None:
    acknowledged = set(admin.ledger.acknowledged)
    for node in admin.cluster.config.data_nodes:
        _check_rows(admin, node, acknowledged)


def check_reported(admin: Administrator, name: str) -> None:
    """`status` shows the finding, and no longer does once its remedy has been followed."""

    def found() -> list[Finding]:
        return [each for each in _findings(status(admin)) if each["name"] == name]

    assert becomes_true(found), f"status does not report {name}"
    for finding in found():
        assert _follow(admin, finding), f"the remedy has no command: {finding}"
    assert becomes_true(lambda: not found()), f"the remedy does not work: {found()}"


def _check_rows(admin: Administrator, node: NodeId, acknowledged: set[int]) -> None:
    def missing() -> list[int]:
        return sorted(acknowledged - admin.ledger.database.rows(node))

    assert becomes_true(lambda: not missing()), f"{node} lacks acknowledged rows: {missing()[:20]}"


def _lasting_problems(admin: Administrator) -> list[str]:
    """A crash can leave unacknowledged transactions behind, which an operator dismisses."""
    answer = status(admin)
    if answer.get("diverged"):
        admin.primacy("diverged", "dismiss")
        answer = status(admin)
    if answer["problems"]:
        admin.ledger.last_error = "; ".join(answer["problems"])
    return answer["problems"]


def _heals(admin: Administrator, holds: Callable[[], bool], symptom: str) -> None:
    if holds():
        return
    answer = status(admin)
    problems = [each for each in _findings(answer) if each["is_problem"]]
    report = (
        f"{symptom} after up to {WITHIN_S} s\n  last error: {admin.ledger.last_error}\n"
        f"  problems: {answer['problems']}\n  findings: {problems}"
    )
    followed = [each["name"] for each in problems if _follow(admin, each)]
    assert followed, f"{report}\n  No remedy has a command to follow."
    assert holds(), f"{report}\n  Following the remedies of {followed} did not help."


def _findings(answer: dict[str, Any]) -> list[Finding]:
    return [each for each in answer.get("findings", []) if each["remedy"]]


def _follow(admin: Administrator, finding: Finding) -> bool:
    """Run the `primacy` commands and SQL statements that a remedy quotes, exactly as given."""
    print(f"    following {finding['name']}: {finding['remedy']}")  # noqa: T201 - the timeline.
    if admin.follow(finding):
        return True
    quoted = re.findall(r"`((?:primacy|[A-Z]{3,}) [^`]+)`", finding["remedy"])
    quoted += re.findall(r"[Rr]un: ([A-Z]{3,} .+)", finding["remedy"])
    for command in quoted:
        if command.startswith("primacy "):
            admin.primacy(*shlex.split(command)[1:])
        else:
            admin.sql(command)
    return bool(quoted)
