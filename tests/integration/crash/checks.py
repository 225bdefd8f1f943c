"""The checks after a round and after a seed. They use neither `status` nor `verify`."""

import re
import warnings
from contextlib import closing
from functools import partial

from tests.integration.crash.dialects import query
from tests.integration.crash.faults import Causes
from tests.integration.crash.ledger import COMMITS, read_tables
from tests.integration.crash.logs import UNSAFE_MOMENT, Decision
from tests.integration.crash.testbed import WITHIN_S, Testbed
from tests.integration.crash.work import commit_row
from tests.integration.partial.clients import ERRORS

import primacy
from primacy.codes import ReasonCode
from primacy.daemon.drill.connections import open_connection
from primacy.local.cluster import run_blocking

REPAIRS = ("Claim", "Salvage", "Rewind", "Clone")


def check_copies(bed: Testbed) -> None:
    """Every node's own server has exactly what the ledger allows, and all have the same."""

    def commit_last() -> int:
        with bed.routed() as connection:
            return bed.dialect.finish_transactions(connection) and commit_row(bed, connection)

    def has_last(node: str) -> bool:
        with bed.direct(node) as connection:
            return bool(query(connection, f"SELECT 1 FROM {COMMITS} WHERE id = {last}"))

    last = bed.wait(commit_last, "the unfinished transactions end")
    bed.wait_until_healed()
    differences, numbered = [], []
    for node in sorted(bed.nodes, key=lambda node: node != bed.logs.primary):
        bed.wait(partial(has_last, node), f"{node} has the last commit")
        try:
            with bed.direct(node) as connection:
                copy = read_tables(connection, bed.dialect)
                if "sequences" in bed.setup.work:
                    numbered.append(bed.numbers.check(connection, f"on {node}"))
        except ERRORS as error:
            raise AssertionError(f"{node} cannot read a table: {error!r}") from None
        for has_committed in bed.ledger.decide(copy):
            bed.report.count("Unknown bulk transactions", "kept" if has_committed else "undone")
        differences += [f"on {node}, {each}" for each in bed.ledger.differences(copy)]
    assert not differences, "; ".join(differences)
    assert all(each == numbered[0] for each in numbered), "the nodes have other generated values"


def check_explained(bed: Testbed, causes: Causes) -> None:
    """The faults explain every election and every clone since the last check."""
    bed.watch()
    # MariaDB skips the wait of a schema change that fills a log file, which small files provoke.
    if not (bed.setup.log_file_bytes and bed.config.cluster.engine == "mariadb"):
        assert not bed.logs.unacknowledged, bed.logs.unacknowledged[0]
    decisions = bed.logs.decisions
    claimants, elected = set(), []
    for each in decisions:
        if each.action == "Claim":
            claimants.add(each.node)
        elif each.action == "Open" and each.node in claimants:
            claimants.clear()
            elected.append(each.node)
    handovers = {it.node for it in decisions if it.action == "AskSwitchover"}
    crashed = causes.stopped | causes.fenced
    doubted = {it.node for it in decisions if UNSAFE_MOMENT.search(it.reason)} & crashed
    assert len(elected) <= causes.elections + len(handovers & doubted), (
        f"the faults explain {causes.elections} election(s), but {elected} were elected"
    )
    first_clones = {each.node: each for each in reversed(decisions) if each.action == "Clone"}
    for clone in first_clones.values():
        explanation = _explain(bed, clone, causes)
        assert explanation, f"no fault explains the clone of {clone.node}: {clone.reason}"
        bed.report.count("Clones", explanation)
    for _, action in {each[:2] for each in decisions if each.action in REPAIRS}:
        bed.report.count("Agents' actions", action)
    decisions.clear()
    bed.logs.recovered_ddl.clear()


def _explain(bed: Testbed, clone: Decision, causes: Causes) -> str:
    if clone.node in causes.reinitialised:
        return "requested"
    if clone.node in causes.interrupted:
        return "interrupted rewind"
    if causes.elections and re.search(bed.dialect.irreversible, clone.reason):
        return "irreversible divergence"
    if causes.elections and clone.node in bed.logs.recovered_ddl and "has diverged" in clone.reason:
        return "diverged schema change of a recovery"
    has_diverged = any(
        it.node == clone.node and "will be truncated" in it.reason for it in bed.logs.decisions
    )
    may_have_copied = bed.config.cluster.engine == "mariadb" and "copy" in bed.setup.work
    if has_diverged and may_have_copied and clone.code == ReasonCode.DATA_TORN:
        return "diverged CREATE TABLE ... SELECT"  # Recovery drops the table and keeps the GTID.
    has_crashed = clone.node in causes.stopped | causes.fenced
    if has_crashed and (change := UNSAFE_MOMENT.search(clone.reason)):
        return f"crash at an unsafe moment ({change[0]})"
    has_short_log = bed.setup.log_file_bytes and clone.node in causes.stopped
    if has_short_log and re.search(bed.dialect.log_is_gone, clone.reason):
        return "log expired"
    return ""


def check_restore(bed: Testbed, *options: str) -> None:
    """The archive alone gives the same data. This ends the cluster."""
    bed.cluster.wait_until_archived()
    check_explained(bed, Causes())
    run_blocking(bed.processes.stop_all())
    root, engine = bed.processes.root, bed.config.cluster.engine
    with bed.command("restore", "--output", root / "restored", *options) as restore:
        assert restore.wait(4 * WITHIN_S) == 0, "the restore failed; see commands.log"
    settings = {"cluster": {"lease_ttl_s": 30.0}, engine: bed.dialect.settings(bed.server, None)}
    with (
        warnings.catch_warnings(action="ignore"),  # About settings that an import leaves out.
        primacy.local_cluster(
            directory=root / "check",
            engine=engine,
            nodes=1,
            source=root / "restored",
            partitions=False,
            settings=settings,
        ) as cluster,
        closing(open_connection(cluster.url)) as connection,
    ):
        differences = list(bed.ledger.differences(read_tables(connection, bed.dialect)))
        if "sequences" in bed.setup.work:
            bed.numbers.add(connection)
            bed.numbers.check(connection, "in the restored database")
    assert not differences, f"in the restored database, {'; '.join(differences)}"
    bed.report.count("Checks passed", "restore")
