"""The check `configuration`: whether every node could take the last applied file and runs it.

It reports a node that has refused the file, one that has written it but still runs the previous
one, and one that would load code which another user can change.
"""

from collections.abc import Iterator

from primacy.codes import FindingCode
from primacy.health.doctor.results import critical, ok, warning
from primacy.model import Finding
from primacy.operations.config_check.records import UNFIT
from primacy.operations.evidence import Evidence


def check_configuration(evidence: Evidence) -> Iterator[Finding]:
    # Each node reports the digest of the `file` on its disk and of the one that it is `running`.
    # Its `problem` begins with `UNFIT` if the applied file has failed the checks on its host.
    files = [evidence.files[each] for each in evidence.config.members if each in evidence.files]
    refusals = [each for each in files if each.problem.startswith(UNFIT)]
    for each in refusals:
        remedy = f"Correct that on {each.node}, which keeps checking, or apply another file."
        yield critical(
            f"{each.node}: {each.problem}",
            remedy,
            is_problem=True,  # It makes `primacy status` fail.
            code=FindingCode.CONFIGURATION_REFUSED,
            node=each.node,
        )
    # `version` is 0 until a file has been applied.
    late_nodes = [
        each.node
        for each in files
        if each.version and not each.problem and each.file != each.running
    ]
    if late_nodes:
        names = ", ".join(late_nodes)
        message = f"the applied configuration has not been loaded by {names}"
        remedy = "Run `primacy config apply` with the same file again."
        if len(evidence.config.data_nodes) < 2:
            remedy = f"Restart {names} by hand: a rolling restart needs two data nodes."
        yield warning(message, remedy)
    exposed_hosts = [each for each in evidence.vitals if each.untrusted_code]
    for vitals in exposed_hosts:
        yield warning(
            f"another user can make {vitals.node} run code as root: {vitals.untrusted_code[0]}",
            "Give the file and the directories above it to root, and let only root write to them.",
        )
    if not (refusals or late_nodes or exposed_hosts):
        yield ok("no node is waiting for a configuration")
