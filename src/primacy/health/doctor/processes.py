"""The check `processes`: whether each node runs the installed release and could start again.

It words what each agent has published in its `Vitals`, including restarts, failed background tasks
and an overloaded router.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from primacy.cluster.diagnostics import SHARD_CLIENT, Outdated, Vitals
from primacy.config.sections import ROUTER_PROCESSES_MAX
from primacy.health.doctor.results import ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence
from primacy.runtime.features import STOP_AND_START


def check_processes(evidence: Evidence) -> Iterator[Finding]:
    for vitals in evidence.vitals:
        for finding in (*vitals.start_problems, *vitals.restarts):
            yield replace(finding, node=vitals.node)
        for each in vitals.outdated:
            release = f"release {each.release}" if each.release else "an unknown release"
            message = f"{vitals.node}: its {each.process} still runs {release}"
            yield warning(message, _replacement_remedy(evidence, vitals, each))
        # `failed_tasks` are the agent's own, and `impaired` those of the node's other processes.
        for task in vitals.failed_tasks:
            remedy = (
                f"This is a bug; send a `primacy report`. {_restart_remedy(evidence, '--agents')}"
            )
            yield warning(f"{vitals.node}: a background task has failed: {task}", remedy)
        for pid, task in vitals.impaired:
            remedy = f"This is a bug; send a `primacy report`. {_kill_remedy(vitals, pid)}"
            yield warning(f"{vitals.node}: a background task has failed: {task}", remedy)
        if vitals.saturated_router is not None:
            yield _saturated(vitals, *vitals.saturated_router)
    yield ok("every process runs the installed release")


def _saturated(vitals: Vitals, processes: int, cores: int) -> Finding:
    remedy = (
        f"Set router.processes to {min(2 * processes, cores, ROUTER_PROCESSES_MAX)} and run"
        " `primacy config apply`."
        if processes < min(cores, ROUTER_PROCESSES_MAX)
        else "More processes would not help on this host. Give it more cores, or send reads to the"
        " replicas."
    )
    message = (
        f"{vitals.node}: a process of its router has used a whole core within the last day, which"
        f" slows its clients (processes: {processes}, usable cores: {cores})"
    )
    return warning(message, remedy)


def _replacement_remedy(evidence: Evidence, vitals: Vitals, outdated: Outdated) -> str:
    match outdated.process:
        case _ if evidence.status.is_outdated:
            return STOP_AND_START
        case "agent":
            return _restart_remedy(evidence, "--agents --databases")
        case "database guard":
            return _restart_remedy(evidence, "--databases")
        case "launcher":
            unit = f"primacy-{evidence.config.cluster.name}-{vitals.node}-guard"
            return (
                f"While {vitals.node} is not the primary, run `systemctl restart {unit}` on its"
                " host. That restarts its database and its router."
            )
        case client if client.startswith(SHARD_CLIENT):
            return (
                "Upgrade primacy there, and restart that program. The cluster does not reach"
                " feature level 10 before that, since its shards would then refuse the program."
            )
        case _:
            return _kill_remedy(vitals, outdated.pid)


def _kill_remedy(vitals: Vitals, pid: int) -> str:
    return (
        f"On the host of {vitals.node}, run `kill {pid}`. The agent starts a new one, and its"
        " clients reconnect."
    )


def _restart_remedy(evidence: Evidence, options: str) -> str:
    if len(evidence.config.data_nodes) < 2:
        return "Stop the node and start it again: a rolling restart needs two data nodes."
    return f"Run `primacy restart --rolling {options}`."
