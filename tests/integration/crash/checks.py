"""The checks after a round and after a seed. They use neither `status` nor `verify`."""

import warnings
from contextlib import closing
from functools import partial

from tests.integration.crash import computed, contention
from tests.integration.crash.dialects import query
from tests.integration.crash.explanations import Causes, Explanations
from tests.integration.crash.ledger import COMMITS, read_tables
from tests.integration.crash.testbed import WITHIN_S, Testbed
from tests.integration.crash.work import commit_row
from tests.integration.partial.clients import ERRORS

import primacy
from primacy.health.drill.connections import open_connection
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
    for node in bed.config.data_nodes:
        bed.wait(partial(has_last, node), f"{node} has the last commit")
    if bed.ledger.computed:
        bed.wait(partial(_are_repaired, bed), "all copies have the same computed values")
        bed.wait_until_healed()
    differences, others = [], []
    for node in sorted(bed.config.data_nodes, key=lambda node: node != bed.logs.primary):
        try:
            with bed.direct(node) as connection:
                copy = read_tables(connection, bed.dialect)
                problems = bed.dialect.index_problems(connection, bed.config, node)
                assert not problems, f"{node} has a wrong index: {problems}"
                others.append(_check_other_tables(bed, connection, f"on {node}"))
        except ERRORS as error:
            raise AssertionError(f"{node} cannot read a table: {error!r}") from None
        for has_committed in bed.ledger.decide(copy):
            bed.report.count("Unknown bulk transactions", "kept" if has_committed else "undone")
        differences += [f"on {node}, {each}" for each in bed.ledger.differences(copy)]
    assert not differences, "; ".join(differences)
    assert all(each == others[0] for each in others), "generated or contended values differ"


def _are_repaired(bed: Testbed) -> bool:
    """A statement without an answer is repaired after the clients have gone."""
    copies = []
    for node in bed.config.data_nodes:
        with bed.direct(node) as connection:
            copies.append(computed.read(connection))
    return all(each == copies[0] for each in copies)


def _check_other_tables(bed: Testbed, connection, where: str) -> list:
    """Return the values that the clients cannot predict, and that must be the same everywhere."""
    work = bed.setup.work
    if bed.ledger.computed:
        computed.check(computed.read(connection), bed.ledger.computed, where)
    return [
        "sequences" in work and bed.numbers.check(connection, where),
        "contention" in work and contention.check(connection, bed.dialect, bed.ledger, where),
    ]


def check_explained(bed: Testbed, causes: Causes) -> None:
    """The faults explain every election, kill and clone since the last check."""
    bed.watch()
    decisions = bed.logs.decisions
    causes.recovered_ddl = bed.logs.recovered_ddl
    causes.truncated_too_far = bed.logs.truncated_too_far
    causes.may_differ = bed.logs.may_differ
    explanations = Explanations(decisions, causes, bed.dialect, lease_s=bed.config.lease_ttl_s)
    explanations.check_elections()
    explanations.check_kills()
    for explanation in explanations.of_clones(
        has_short_log=bool(bed.setup.log_file_bytes),
        has_copied_tables=bed.config.cluster.engine == "mariadb" and "copy" in bed.setup.work,
    ):
        bed.report.count("Clones", explanation)
    for _, action in {each[:2] for each in decisions if each.action in REPAIRS}:
        bed.report.count("Agents' actions", action)
    for _ in range(bed.logs.repair_count):
        bed.report.count("Agents' actions", "repair of a table")
    decisions.clear()
    bed.logs.may_differ, bed.logs.repair_count = False, 0
    bed.logs.recovered_ddl.clear()
    bed.logs.truncated_too_far.clear()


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
        _check_other_tables(bed, connection, "in the restored database")
    assert not differences, f"in the restored database, {'; '.join(differences)}"
    bed.report.count("Checks passed", "restore")
