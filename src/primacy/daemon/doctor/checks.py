"""The doctor's named checks. Each is a pure function of the evidence."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from primacy.cluster.control import status
from primacy.cluster.control.display import when
from primacy.cluster.control.objectives import describe
from primacy.cluster.diagnostics import Finding, Severity
from primacy.config import is_loopback
from primacy.daemon.doctor.evidence import Evidence

HOUR_S, DAY_S, GIB = 3600, 86_400, 1 << 30

ROUND_TRIPS_PER_LEASE = 15
STALLS_PER_LEASE = 3
"""A lease must outlast a stall that is followed by an election in the store."""
ROUND_TRIPS_PER_DEGRADE = 5
CLOCK_SKEW_MAX_S = 1.0
FAILOVERS_PER_HOUR_MAX = 2
STORE_ELECTIONS_PER_HOUR_MAX = 10
DRILL_AGE_MAX_S = 90 * DAY_S
VERIFIED_AGE_MAX_S = 8 * DAY_S
ARCHIVE_LAG_MAX_S = 300
FREE_SHARE_MIN = 0.1

NO_STORE = "the store cannot be read"

Result = tuple[Severity, str]


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    run: Callable[[Evidence], Result]
    remedy: str
    needs: Literal["configuration", "store", "vitals"] = "store"
    is_about_data: bool = True


def examine(evidence: Evidence) -> list[Finding]:
    """Run every check that applies. One that lacks its evidence is `unknown`, never `ok`."""
    findings = []
    for check in CHECKS:
        if check.is_about_data and evidence.config.store.only:
            continue
        if check.needs != "configuration" and not evidence.status.has_majority:
            findings.append(Finding(check.name, "unknown", NO_STORE))
        elif check.needs == "vitals" and not evidence.vitals:
            findings.append(Finding(check.name, "unknown", "no node has sent measurements yet"))
        else:
            severity, message = check.run(evidence)
            remedy = check.remedy if severity in ("warning", "critical") else ""
            findings.append(Finding(check.name, severity, message, remedy))
    return findings


def _verdict(problems: list[str], severity: Severity, otherwise: str) -> Result:
    return (severity, "; ".join(problems)) if problems else ("ok", otherwise)


def _availability(evidence: Evidence) -> Result:
    snapshot = evidence.status
    primary = snapshot.primary
    is_writable = primary is not None and status.health(snapshot, primary.node) == "ok"
    if not snapshot.has_majority or not (is_writable or evidence.config.store.only):
        return "critical", status.problems(snapshot)[0]
    health = {node: status.health(snapshot, node) for node in snapshot.members}
    problems = [f"{node}: {text}" for node, text in health.items() if text != "ok"]
    problems += ["failovers are paused"] if snapshot.pause else []
    return _verdict(problems, "warning", "all nodes are healthy")


def _durability(evidence: Evidence) -> Result:
    record, override = evidence.status.durability, evidence.status.policy
    rpo_s = evidence.config.durability.rpo_s
    acks = evidence.config.acks if record is None else record.acks
    if rpo_s == 0 and acks == 0:
        return "critical", "replication is asynchronous, but rpo_s is 0"
    if rpo_s == 0 and override is not None and override.on_timeout == "degrade":
        return "critical", "replication may become asynchronous after a timeout, but rpo_s is 0"
    if record is not None and record.is_degraded:
        return "warning", "replication has become asynchronous because no replica acknowledges"
    if acks == 0 and rpo_s is None:
        return "warning", "replication is asynchronous, and no rpo_s says how much may be lost"
    return "ok", f"a commit waits for {acks} replica(s)" if acks else "replication is asynchronous"


def _objectives(evidence: Evidence) -> Result:
    measured = status.objectives(evidence.status)
    missed = [describe(each) for each in measured if not each.is_met]
    return _verdict(missed, "critical", "; ".join(map(describe, measured)) or "none are set")


def _timeouts(evidence: Evidence) -> Result:
    lease_s = evidence.config.lease_ttl_s
    policy = evidence.status.policy or evidence.config.durability
    trip_s, far = max((each.round_trip_s, each.node) for each in evidence.vitals)
    stall_s, slow = max((each.stall_s, each.node) for each in evidence.vitals)
    seen = f"round trips of {trip_s * 1000:.0f} ms ({far}) and stalls of {stall_s:.2f} s ({slow})"
    needed_s = ROUND_TRIPS_PER_LEASE * trip_s + STALLS_PER_LEASE * stall_s
    if lease_s < needed_s:
        return "warning", f"{seen} need a lease of {needed_s:.1f} s, but it is {lease_s:g} s"
    needed_s = ROUND_TRIPS_PER_DEGRADE * trip_s + stall_s
    if policy.on_timeout == "degrade" and policy.timeout_s < needed_s:
        return "warning", f"{seen} need a durability.timeout_s of {needed_s:.1f} s"
    return "ok", f"the lease of {lease_s:g} s covers {seen}"


def _fault_domains(evidence: Evidence) -> Result:
    config = evidence.config
    voters = [config.nodes[name] for name in config.voters]
    counts = Counter(f"in site {node.site}" for node in voters if node.site)
    counts.update(f"on host {'localhost' if is_loopback(n.host) else n.host}" for n in voters)
    # With an external store, nodes do not vote, and any survivor can take over.
    fatal, kind = (len(voters), "nodes") if config.store.url else (len(voters) / 2, "voters")
    problems = [
        f"{count} of {len(voters)} {kind} are {place}"
        for place, count in counts.items()
        if count >= fatal
    ]
    domains = (
        "host or site" if all(node.site for node in voters) else "host (set `site` to check sites)"
    )
    return _verdict(problems, "warning", f"the {kind} survive the loss of any one {domains}")


def _clock_skew(evidence: Evidence) -> Result:
    offsets = [(v, v.clock_offset_s) for v in evidence.vitals if v.clock_offset_s is not None]
    if len(offsets) < min(2, len(evidence.config.members)):
        return "unknown", "the clocks have not been compared yet"
    problems = [
        f"the clock of {each.node} differs from the primary's by {offset_s:+.1f} s"
        for each, offset_s in offsets
        if abs(offset_s) > CLOCK_SKEW_MAX_S + each.round_trip_s
    ]
    return _verdict(problems, "warning", f"{len(offsets)} clock(s) agree within about a second")


def _lag(evidence: Evidence) -> Result:
    snapshot, problems = evidence.status, []
    if snapshot.primary is None:
        return "unknown", "there is no primary"
    for name in evidence.config.data_nodes:
        node = snapshot.nodes.get(name)
        limit_s = evidence.config.nodes[name].delay_s + status.LAGGING_AFTER_S
        if node is None or not status.is_reporting(snapshot, name):
            problems.append(f"{name} does not report its position")
        elif node.lag_s is not None and node.lag_s >= limit_s:
            problems.append(f"{name} is {node.lag_s:.0f} s behind")
    return _verdict(problems, "warning", f"no replica is {status.LAGGING_AFTER_S:g} s late")


def _links(evidence: Evidence) -> Result:
    links = evidence.links
    idle = [each for each in links if each.state not in ("running", "standby")]
    return _verdict(
        [f"the link from {each.name} is {each.state}" for each in idle],
        "critical" if any(each.state == "stopped" for each in idle) else "warning",
        f"{len(links)} link(s) to other sites are working" if links else "the cluster has no links",
    )


def _errant(evidence: Evidence) -> Result:
    problems = [
        f"{each.count} transaction(s) of {each.node} "
        + ("were written on a replica" if each.is_errant else "were discarded by a failover")
        for each in evidence.status.diverged
    ]
    problems += [f"{n.node} has diverged" for n in evidence.status.nodes.values() if n.is_diverged]
    return _verdict(problems, "warning", "no node has transactions that the primary lacks")


def _elections(evidence: Evidence) -> Result:
    since_s = evidence.status.read_at_s - HOUR_S
    drilled = {each.epoch for each in evidence.drills}
    failovers = sum(
        each.kind in ("failover", "restart") and each.wall_s > since_s and each.epoch not in drilled
        for each in evidence.status.history
    )
    in_store = max((each.store_elections for each in evidence.vitals), default=0)
    is_frequent = failovers > FAILOVERS_PER_HOUR_MAX or in_store > STORE_ELECTIONS_PER_HOUR_MAX
    message = f"{failovers} unplanned failover(s) and {in_store} store election(s) in the last hour"
    return "warning" if is_frequent else "ok", message


def _tls(evidence: Evidence) -> Result:
    config = evidence.config
    if config.tls.mode == "require":
        return "ok", "every connection requires TLS"
    if all(is_loopback(node.listen or node.host) for node in config.nodes.values()):
        return "warning", "TLS is not required, although the nodes listen only on loopback"
    return "critical", f'tls.mode is "{config.tls.mode}": connections may be unencrypted'


def _backup(evidence: Evidence) -> Result:
    state = evidence.backup
    if not evidence.config.backup.url:
        return "warning", "backups are not configured"
    if not evidence.status.has_majority:
        return "unknown", NO_STORE
    if state is not None and state.error:
        return "critical", f"backups are failing: {state.error}"
    if state is not None and (lag_s := state.lag_s(evidence.status.read_at_s)) > ARCHIVE_LAG_MAX_S:
        return "critical", f"the archive is {lag_s:.0f} s behind"
    if state is None or state.last_verified_s is None:
        return "warning", "no backup has been verified"
    is_old = evidence.status.read_at_s - state.last_verified_s > VERIFIED_AGE_MAX_S
    return "warning" if is_old else "ok", f"last verified at {when(state.last_verified_s)} UTC"


def _drill(evidence: Evidence) -> Result:
    if not evidence.drills:
        return "warning", "no drill has been run"
    last = evidence.drills[-1]
    if last.problems:
        return "warning", f"the last drill failed: {'; '.join(last.problems)}"
    is_old = evidence.status.read_at_s - last.at_s > DRILL_AGE_MAX_S
    return "warning" if is_old else "ok", f"the last drill passed at {when(last.at_s)} UTC"


def _disk_space(evidence: Evidence) -> Result:
    snapshot = evidence.status
    # A full disk stops the node's store member, so its measurements are not among the vitals.
    if full := [name for name, node in snapshot.nodes.items() if node.is_disk_full]:
        return "critical", f"the disk of {', '.join(full)} is full"
    low = [v for v in evidence.vitals if v.free_bytes < max(GIB, FREE_SHARE_MIN * v.total_bytes)]
    problems = [
        f"{each.node} has {each.free_bytes / GIB:.1f} of {each.total_bytes / GIB:.1f} GiB free"
        for each in low
    ]
    least = min(each.free_bytes for each in evidence.vitals)
    severity: Severity = "critical" if least < GIB else "warning"
    return _verdict(
        problems, severity, f"each running node has at least {least / GIB:.1f} GiB free"
    )


CHECKS = (
    Check(
        "availability",
        _availability,
        "Start or repair these nodes; `primacy status` and `primacy why` have the details.",
        "configuration",
        is_about_data=False,
    ),
    Check(
        "durability",
        _durability,
        "Restore the replicas, undo an override with `primacy durability reset`, or set"
        " durability.rpo_s to the loss that you accept.",
    ),
    Check(
        "objectives",
        _objectives,
        "For the RPO, repair the lagging replica. For the RTO, find the slow step in"
        " `primacy history`, then run `primacy drill`.",
    ),
    Check(
        "timeouts",
        _timeouts,
        'Set cluster.profile = "wan", raise the timeout, or take load off the stalling host.',
        "vitals",
        is_about_data=False,
    ),
    Check(
        "fault-domains",
        _fault_domains,
        "Spread the nodes over three hosts and sites. The third needs only a witness.",
        "configuration",
        is_about_data=False,
    ),
    Check(
        "clock-skew",
        _clock_skew,
        "Run NTP on every host. Restore times, delayed replicas and certificates depend on it.",
        "vitals",
    ),
    Check("lag", _lag, "Check the replica's agent, disk, network and long queries."),
    Check("links", _links, "`primacy link status` shows the cause and what to do."),
    Check(
        "errant-transactions",
        _errant,
        "Review them with `primacy diverged list`, reapply what you need, then dismiss them.",
    ),
    Check(
        "elections",
        _elections,
        "See the causes in `primacy history`. If hosts only paused, raise cluster.lease_ttl_s.",
        is_about_data=False,
    ),
    Check(
        "tls",
        _tls,
        "Run `primacy certs init` and enable TLS as described in docs/guides/security.md.",
        "configuration",
        is_about_data=False,
    ),
    Check(
        "backup",
        _backup,
        "Set backup.url to working storage, and run `primacy backup verify` at least weekly.",
        "configuration",
    ),
    Check("drill", _drill, "Run `primacy drill` at a quiet time, at least every 90 days."),
    Check(
        "disk-space",
        _disk_space,
        "Enlarge the disk. A stopped replica or archive can make a node retain its log.",
        "vitals",
        is_about_data=False,
    ),
)
