"""The named checks from which all findings come. Each is a pure function of the evidence.

A check yields its findings, and may end with an `ok` result that is shown if there are none. The
findings of `primacy.cluster.control.findings` count for the check that they name.

`CHECKS`, at the end, lists them with the evidence that each needs. `primacy doctor` shows one
result for each check (`examine`), and `primacy status` only those that call for action
(`examiner`). A finding with `is_problem` is a present fault, which makes `primacy status` fail.

In the evidence, `status` has the store's records, and its `policy` is an operator's override of the
configured durability, or None. `vitals` has the measurements of each running node: a *round trip*
is the median time of a read of the store, and a *stall* the longest pause of the node or of its
disk.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from primacy.cluster.control.display import when
from primacy.cluster.control.findings import cluster_findings, objectives
from primacy.cluster.control.left_behind import left_behind_answers
from primacy.cluster.control.node_health import LAGGING_AFTER_S, is_reporting, lagging_after_s
from primacy.cluster.control.objectives import describe
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.left_behind import named
from primacy.codes import FindingCode
from primacy.config import Config, is_loopback
from primacy.config.regions import has_successor
from primacy.coordination.api import Store
from primacy.health.doctor.addresses import check_address_rules
from primacy.health.doctor.backups import check_backups
from primacy.health.doctor.configuration import check_configuration
from primacy.health.doctor.copies import check_copies
from primacy.health.doctor.jobs import check_jobs
from primacy.health.doctor.names import check_names
from primacy.health.doctor.notifications import check_notifications
from primacy.health.doctor.processes import check_processes
from primacy.health.doctor.results import DAY_S, HOUR_S, NO_STORE, critical, ok, unknown, warning
from primacy.health.doctor.retries import check_retries
from primacy.health.doctor.sessions import check_sessions
from primacy.health.doctor.store_space import check_store_space
from primacy.health.doctor.tls import check_tls
from primacy.health.doctor.versions import check_versions
from primacy.model import Finding
from primacy.operations.evidence import Evidence, evidence_for

GIB = 1 << 30

ROUND_TRIPS_PER_LEASE = 15
STALLS_PER_LEASE = 3
"""A lease must outlast a stall that is followed by an election in the store."""
ROUND_TRIPS_PER_DEGRADE = 5
"""`durability.timeout_s` must cover this many round trips and one stall."""
CLOCK_SKEW_MAX_S = 1.0
BACKLOG_AFTER_S = 5.0
FAILOVERS_PER_HOUR_MAX = 2
STORE_ELECTIONS_PER_HOUR_MAX = 10
DRILL_AGE_MAX_S = 90 * DAY_S
FREE_SHARE_MIN = 0.1


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    run: Callable[[Evidence], Iterable[Finding]]
    needs: Literal["configuration", "store", "vitals"] = "store"
    is_about_data: bool = True
    """Whether it is skipped in a cluster that runs only the store, without databases."""


def results(evidence: Evidence) -> list[Finding]:
    """Run every check that applies. One that lacks its evidence is `unknown`, never `ok`."""
    all_results = cluster_findings(evidence.status)
    if evidence.status.has_majority and not evidence.is_complete:
        message = "the store stopped answering, so backups and links could not be checked"
        all_results.append(
            Finding(
                "availability",
                "warning",
                message,
                "Try again.",
                is_problem=True,
                code=FindingCode.STORE_UNREADABLE,
            )
        )
    for check in CHECKS:
        if check.is_about_data and evidence.config.store.only:
            continue
        if check.needs != "configuration" and not evidence.has_store:
            check_results: Iterable[Finding] = [NO_STORE]
        elif check.needs == "vitals" and not evidence.vitals:
            check_results = [unknown("no node has sent measurements yet")]
        else:
            check_results = check.run(evidence)
        all_results += [msgspec.structs.replace(each, name=check.name) for each in check_results]
    # A newer archive comes first, because the remedies of the other findings would lose writes.
    return sorted(all_results, key=lambda each: each.code != FindingCode.ARCHIVE_NEWER)


def findings(found: Iterable[Finding]) -> list[Finding]:
    """Keep the results that call for action."""
    return [each for each in found if each.status in ("warning", "critical")]


def summarise(found: Sequence[Finding]) -> list[Finding]:
    """Combine the results into one for each check."""
    summaries = []
    for name in dict.fromkeys([*(check.name for check in CHECKS), *(f.name for f in found)]):
        check_results = [each for each in found if each.name == name]
        if bad := findings(check_results):
            summaries.append(
                Finding(
                    name,
                    "critical" if any(each.status == "critical" for each in bad) else "warning",
                    "; ".join(each.message for each in bad),
                    " ".join(dict.fromkeys(each.remedy for each in bad)),
                    any(each.is_problem for each in bad),
                    code=bad[0].code if len(bad) == 1 else "",
                    node=bad[0].node if len(bad) == 1 else None,
                )
            )
        else:
            summaries += check_results[:1]
    return summaries


def examine(evidence: Evidence) -> list[Finding]:
    """Return one result for each check that applies."""
    return summarise(results(evidence))


def examiner(config: Config, store: Store) -> Callable[[ClusterStatus], Awaitable[list[Finding]]]:
    """Return the function that gives a status its findings."""

    async def find(status: ClusterStatus) -> list[Finding]:
        return findings(results(await evidence_for(config, store, status)))

    return find


def _durability(evidence: Evidence) -> Iterator[Finding]:
    """Compare the replication mode with `rpo_s`, the loss of writes that the owner accepts."""
    record = evidence.status.durability
    override = evidence.status.policy
    rpo_s = evidence.config.durability.rpo_s
    acks = evidence.config.acks if record is None else record.acks
    is_degraded = record is not None and record.is_degraded
    remedy = "Make commits wait with `primacy durability set --acks 1`"
    if is_degraded:
        remedy = f"Start {'or repair a replica' if evidence.status.primary else 'the last primary'}"
    elif len(evidence.config.data_nodes) == 1:
        remedy = "Add replicas with `primacy node add NAME=HOST NAME=HOST --acks 1`"
    elif override is not None and evidence.config.acks:
        remedy = "Undo the override with `primacy durability reset`"
    remedy += ", or set durability.rpo_s to the loss that you accept."
    if rpo_s == 0 and acks == 0:
        yield critical("replication is asynchronous, but rpo_s is 0", remedy)
    elif rpo_s == 0 and override is not None and override.on_timeout == "degrade":
        message = "replication may become asynchronous after a timeout, but rpo_s is 0"
        yield critical(message, remedy)
    elif acks == 0 and rpo_s is None and not is_degraded:
        yield warning("replication is asynchronous, and no rpo_s says how much may be lost", remedy)
    yield ok(f"a commit waits for {acks} replica(s)" if acks else "replication is asynchronous")


def _objectives(evidence: Evidence) -> Iterator[Finding]:
    """Report a missed `rto`, the objective for the duration of a failover."""
    measured = objectives(evidence.status)
    for each in measured:
        if each.name == "rto" and not each.is_met:
            fault = "" if _survives_host_drill(evidence) else " --fault crash"
            remedy = f"Find the slow step in `primacy history`, then run `primacy drill{fault}`."
            yield critical(describe(each), remedy)
    yield ok("; ".join(map(describe, measured)) or "none are set")


def _timeouts(evidence: Evidence) -> Iterator[Finding]:
    """Warn if the lease or `timeout_s` is too short for the worst measured round trip and stall."""
    lease_s = evidence.config.lease_ttl_s
    policy = evidence.status.policy or evidence.config.durability
    trip_s, far = max((each.round_trip_s, each.node) for each in evidence.vitals)
    stall_s, slow = max((each.stall_s, each.node) for each in evidence.vitals)
    seen = f"round trips of {trip_s * 1000:.0f} ms ({far}) and stalls of {stall_s:.2f} s ({slow})"
    if lease_s < (needed_s := ROUND_TRIPS_PER_LEASE * trip_s + STALLS_PER_LEASE * stall_s):
        yield warning(
            f"{seen} need a lease of {needed_s:.1f} s, but it is {lease_s:g} s",
            'Raise cluster.lease_ttl_s, set cluster.profile = "wan", or take load off the host.',
        )
    needed_s = ROUND_TRIPS_PER_DEGRADE * trip_s + stall_s
    if policy.on_timeout == "degrade" and policy.timeout_s < needed_s:
        yield warning(
            f"{seen} need a durability.timeout_s of {needed_s:.1f} s",
            "Take load off the host, or run"
            f" `primacy durability set --timeout-s {math.ceil(needed_s)}`.",
        )
    yield ok(f"the lease of {lease_s:g} s covers {seen}")


def _fault_domains(evidence: Evidence) -> Iterator[Finding]:
    """Warn of each host or site whose loss would stop the cluster."""
    config = evidence.config
    voters = [config.nodes[name] for name in config.voters]
    counts = Counter(f"in site {node.site}" for node in voters if node.site)
    counts.update(f"on host {'localhost' if is_loopback(n.host) else n.host}" for n in voters)
    # With an external store, nodes do not vote, and any survivor can take over.
    # `fatal` is the number of nodes whose loss stops the cluster.
    fatal, kind = (len(voters), "nodes") if config.store.url else (len(voters) / 2, "voters")
    remedy = (
        "Spread the nodes over three hosts and sites: move one with `primacy node address` and"
        " apply its new `site`, or use `primacy node add`. The third needs only a witness."
    )
    for place, count in counts.items():
        if count >= fatal:
            yield warning(f"{count} of {len(voters)} {kind} are {place}", remedy)
    domains = (
        "host or site" if all(node.site for node in voters) else "host (set `site` to check sites)"
    )
    yield ok(f"the {kind} survive the loss of any one {domains}")


def _clock_skew(evidence: Evidence) -> Iterator[Finding]:
    offsets = [(v, v.clock_offset_s) for v in evidence.vitals if v.clock_offset_s is not None]
    if len(offsets) < min(2, len(evidence.config.members)):
        yield unknown("the clocks have not been compared yet")
        return
    for each, offset_s in offsets:
        if abs(offset_s) > CLOCK_SKEW_MAX_S + each.round_trip_s:
            yield warning(
                f"the clock of {each.node} differs from the primary's by {offset_s:+.1f} s",
                "Run NTP on every host. Restore times, delayed replicas and certificates need it.",
            )
    yield ok(f"{len(offsets)} clock(s) agree within about a second")


def _lag(evidence: Evidence) -> Iterator[Finding]:
    """Warn of each late replica, and if every possible successor has a backlog to apply."""
    snapshot = evidence.status
    if snapshot.primary is None:
        yield unknown("there is no primary")
        return
    for name in evidence.config.data_nodes:
        node = snapshot.nodes.get(name)
        if node is None or not is_reporting(snapshot, name):
            yield warning(f"{name} does not report its position", f"Start or reconnect {name}.")
        elif node.lag_s is not None and node.lag_s >= lagging_after_s(snapshot, name):
            remedy = "Check the replica's disk, its network connection and its long queries."
            yield warning(f"{name} is {node.lag_s:.0f} s behind", remedy)
    successors = set(evidence.config.candidates) - {snapshot.primary.node}
    lags_s = [snapshot.nodes[it].lag_s or 0 for it in successors if is_reporting(snapshot, it)]
    if (least_s := min(lags_s, default=0)) >= BACKLOG_AFTER_S:
        yield warning(
            f"a failover would wait for a backlog of at least {least_s:.0f} s of writes",
            "Write less at once, or give the replicas faster disks or more applier threads.",
        )
    yield ok(f"no replica is {LAGGING_AFTER_S:g} s late")


def _links(evidence: Evidence) -> Iterator[Finding]:
    links = evidence.links
    for each in links:
        link = f"the link from {each.name}"
        if each.state == "stopped":
            remedy = each.error or "`primacy link status` shows the cause and what to do."
            yield critical(
                f"{link} is stopped",
                remedy,
                is_problem=True,
                code=FindingCode.SITE_LINK_STOPPED,
                item=each.name,
            )
        elif each.state == "paused" and each.error:
            remedy = f"At {each.name}, run `primacy link resume`, or add the link again."
            yield warning(f"{link} is paused or removed at that site", remedy)
        elif each.state == "paused":
            yield warning(f"{link} is paused", f"Run `primacy link resume {each.name}`.")
        elif each.state not in ("running", "standby"):
            remedy = "Check that each site has a primary and can reach the other's SQL port."
            yield warning(f"{link} is {each.state}", remedy)
    if evidence.withheld_rows:
        yield warning(
            f"{evidence.withheld_rows} row(s) are withheld after a conflict between sites",
            "See `primacy conflicts list --withheld`, then restore or discard them.",
        )
    yield ok(
        f"{len(links)} link(s) to other sites are working" if links else "the cluster has no links"
    )


def _errant(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.status.nodes.values():
        if node.is_diverged:
            remedy = "Wait until it has saved the transactions, then run `primacy diverged list`."
            yield warning(f"{node.node} has diverged", remedy)
    yield ok("no node has transactions that the primary lacks")


def _elections(evidence: Evidence) -> Iterator[Finding]:
    """Warn of frequent unplanned changes of the primary, or of the store's leader."""
    since_s = max(evidence.status.read_at_s - HOUR_S, evidence.lease_raised_s)
    period = (
        "since the lease was raised" if since_s == evidence.lease_raised_s else "in the last hour"
    )
    drilled = {each.epoch for each in evidence.drills}
    failovers = sum(
        each.kind in ("failover", "restart") and each.wall_s > since_s and each.epoch not in drilled
        for each in evidence.status.history
    )
    in_store = max((each.store_elections for each in evidence.vitals), default=0)
    is_frequent = failovers > FAILOVERS_PER_HOUR_MAX or in_store > STORE_ELECTIONS_PER_HOUR_MAX
    message = f"{failovers} unplanned failover(s) and {in_store} store election(s) {period}"
    remedy = (
        "See the causes in `primacy history`. If hosts only paused, raise cluster.lease_ttl_s."
        " Otherwise remove the cause; each election counts for an hour."
    )
    yield warning(message, remedy) if is_frequent else ok(message)


def _survives_host_drill(evidence: Evidence) -> bool:
    """Whether `primacy drill` accepts its default fault, the loss of the primary's host."""
    config = evidence.config
    policy = evidence.status.policy
    if not config.store.url and len(config.voters) < 3:
        return False
    if (policy or config.durability).on_timeout != "block":
        return True
    primary = evidence.status.primary
    node = config.candidates[0] if primary is None else primary.node
    return has_successor(config, node, config.acks if policy is None else policy.acks)


def _drill(evidence: Evidence) -> Iterator[Finding]:
    config = evidence.config
    fault = "" if _survives_host_drill(evidence) else " --fault switchover"
    remedy = f"Run `primacy drill{fault}` at a quiet time, at least every 90 days."
    if len(config.candidates) < 2:
        remedy = "A drill needs another node that can become primary; see `primacy node add`."
    last = evidence.drills[-1] if evidence.drills else None
    if last is None:
        yield warning("no drill has been run", remedy)
    elif last.problems:
        message = f"the last drill failed: {'; '.join(last.problems)}"
        yield warning(message, f"Remove the cause, then run `primacy drill{fault}` again.")
    else:
        message = f"the last drill passed at {when(last.at_s)} UTC"
        is_old = evidence.status.read_at_s - last.at_s > DRILL_AGE_MAX_S
        yield warning(message, remedy) if is_old else ok(message)


def _disk_space(evidence: Evidence) -> Iterator[Finding]:
    remedy = "Enlarge the disk. A stopped replica or archive can make a node retain its log."
    # A full disk stops the node's store member, so its measurements are not among the vitals.
    for name, node in evidence.status.nodes.items():
        if node.is_disk_full:
            yield critical(
                f"the disk of {name} is full", remedy, code=FindingCode.DISK_FULL, node=name
            )
    for each in evidence.vitals:
        if each.free_bytes < max(GIB, FREE_SHARE_MIN * each.total_bytes):
            sizes = f"{each.free_bytes / GIB:.1f} of {each.total_bytes / GIB:.1f} GiB"
            result = critical if each.free_bytes < GIB else warning
            message = f"{each.node} has {sizes} free"
            yield result(message, remedy, code=FindingCode.DISK_LOW, node=each.node)
    least = min(each.free_bytes for each in evidence.vitals)
    yield ok(f"each running node has at least {least / GIB:.1f} GiB free")


def _from_engines(message: str) -> Callable[[Evidence], Iterable[Finding]]:
    """Return a check whose findings are those that the engines publish.

    `results` adds those, so the check itself only supplies the `message` for when there are none.
    """

    def run(evidence: Evidence) -> Iterator[Finding]:
        yield unknown("there is no primary") if evidence.status.primary is None else ok(message)

    return run


def _left_behind(evidence: Evidence) -> Iterator[Finding]:
    """List the objects that only the primary has, since its log does not carry them.

    What needs action also has a warning under another check.
    """
    if evidence.status.primary is None:
        yield unknown("there is no primary")
    elif items := left_behind_answers(evidence.status):
        yield ok(f"a change of primary would leave behind {named({each.what for each in items})}")
    else:
        yield ok("a change of primary would leave nothing behind")


CHECKS = (
    Check("availability", lambda _: [ok("all nodes are healthy")], is_about_data=False),
    Check("host-names", check_names, "configuration", is_about_data=False),
    Check("durability", _durability),
    Check("database", _from_engines("no database reports damage or a risk")),
    Check("writers", _from_engines("no writer is known to bypass synchronous replication")),
    Check("retries", check_retries, "configuration"),
    Check("table-keys", _from_engines("no table is known to need a key for replication")),
    Check("left-behind", _left_behind),
    Check("sessions", check_sessions),
    Check("objectives", _objectives),
    Check("timeouts", _timeouts, "vitals", is_about_data=False),
    Check("fault-domains", _fault_domains, "configuration", is_about_data=False),
    Check("clock-skew", _clock_skew, "vitals"),
    Check("lag", _lag),
    Check("links", _links),
    Check("errant-transactions", _errant),
    Check("elections", _elections, is_about_data=False),
    Check("tls", check_tls, "configuration", is_about_data=False),
    Check("address-rules", check_address_rules, "configuration"),
    Check("backup", check_backups, "configuration"),
    Check("copies", check_copies, is_about_data=False),
    Check("configuration", check_configuration, is_about_data=False),
    Check("versions", check_versions),
    Check("processes", check_processes, "vitals", is_about_data=False),
    Check("jobs", check_jobs, is_about_data=False),
    Check("drill", _drill),
    Check("notifications", check_notifications, "configuration", is_about_data=False),
    Check("store-space", check_store_space, is_about_data=False),
    Check("disk-space", _disk_space, "vitals", is_about_data=False),
)
