"""The check `configuration`: whether every node could take the last applied file and runs it."""

from collections.abc import Iterator

from primacy.codes import FindingCode
from primacy.health.doctor.results import critical, ok, warning
from primacy.model import Finding
from primacy.operations.config_check.records import UNFIT
from primacy.operations.evidence import Evidence


def check_configuration(evidence: Evidence) -> Iterator[Finding]:
    files = [evidence.files[each] for each in evidence.config.members if each in evidence.files]
    unfit = [each for each in files if each.problem.startswith(UNFIT)]
    for each in unfit:
        remedy = f"Correct that on {each.node}, which keeps checking, or apply another file."
        yield critical(
            f"{each.node}: {each.problem}",
            remedy,
            is_problem=True,
            code=FindingCode.CONFIGURATION_REFUSED,
            node=each.node,
        )
    late = [
        each.node
        for each in files
        if each.version and not each.problem and each.file != each.running
    ]
    if late:
        message = f"the applied configuration has not been loaded by {', '.join(late)}"
        remedy = "Run `primacy config apply` with the same file again."
        if len(evidence.config.data_nodes) < 2:
            remedy = f"Restart {', '.join(late)} by hand: a rolling restart needs two data nodes."
        yield warning(message, remedy)
    exposed = [each for each in evidence.vitals if each.untrusted_code]
    for vitals in exposed:
        yield warning(
            f"another user can make {vitals.node} run code as root: {vitals.untrusted_code[0]}",
            "Give the file and the directories above it to root, and let only root write to them.",
        )
    if not (unfit or late or exposed):
        yield ok("no node is waiting for a configuration")
