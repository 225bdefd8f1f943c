"""The stop command of a node's systemd units, which switches over before the primary goes away.

    python -m primacy.local.unit_stop CONFIG NODE AGENT_UNIT GUARD_UNIT $MAINPID

systemd runs the same command for a stop, a restart and a reboot, so its list of jobs tells them
apart. A restart of the agent alone keeps the primary, and must fit into the lease: it imports
nothing more.
"""

import fcntl
import subprocess
import sys
from pathlib import Path
lazy import asyncio

from primacy.errors import PrimacyError
from primacy.runtime.stderr import print_error
lazy from primacy.config import load
lazy from primacy.daemon.systemd.units import launcher_socket
lazy from primacy.local.shutdown import hand_over

SWITCHOVER_WITHIN_S = 20.0


def is_leaving(jobs: str, agent_unit: str, guard_unit: str) -> bool:
    """Whether the jobs, as `systemctl list-jobs` prints them, take the node out of service."""
    # Each line has a job's number, its unit and its type.
    queued = {tuple(line.split()[1:3]) for line in jobs.splitlines()}
    return bool(queued & {(agent_unit, "stop"), (guard_unit, "stop"), (guard_unit, "restart")})


def _systemctl(*arguments: str) -> str:
    return subprocess.check_output(["systemctl", "--no-legend", "--full", *arguments], text=True)


def _switch_over(path: Path, node: str, agent_unit: str) -> None:
    config = load(path)
    with launcher_socket(config.state_dir(node)).with_name("stop.lock").open("w") as lock:
        # Both units may be stopping, and neither may go on before the switchover has ended.
        fcntl.flock(lock, fcntl.LOCK_EX)
        # The agent's MainPID is 0 once it has exited.
        if int(_systemctl("show", "--property=MainPID", "--value", agent_unit)):
            asyncio.run(
                hand_over(config, node, timeout_s=SWITCHOVER_WITHIN_S, force=True, note=print_error)
            )


def main(arguments: list[str]) -> int:
    path, node, agent_unit, guard_unit, *main_pid = arguments
    try:
        # There is no $MAINPID if the unit's process has exited by itself.
        if main_pid and is_leaving(_systemctl("list-jobs"), agent_unit, guard_unit):
            _switch_over(Path(path), node, agent_unit)
    except (PrimacyError, OSError, subprocess.CalledProcessError) as error:
        print_error(f"stopping without a switchover: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
