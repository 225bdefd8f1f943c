"""Generates the two systemd units of a node, and those of application routers and gateways.

`primacy-CLUSTER-NODE.service` runs the agent and can be restarted alone.
`primacy-CLUSTER-NODE-guard.service` runs the launcher with the guard, database and router; stopping
it stops the database. Both switch over before they take a primary out of service. Neither unit
drops CAP_KILL, which the guard needs. The *launcher* starts those processes on the agent's behalf,
so that they lie outside the agent's unit.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.node.unit_names import guard_unit_name

UNSAFE = "\"'\\"
MARK = "# Written by `primacy service install`; `primacy service uninstall` removes it."
MASKED = "# It masked: "
"""Precedes the names of the masked units, which `uninstall` unmasks."""

# The file has the number of recent starts and the uptime of the last. `%n` is the unit's name.
_STARTS = "/run/%n.starts"
_DELAY_START = "; ".join(
    [
        "count=0 last=0",
        f"[ ! -s {_STARTS} ] || read count last <{_STARTS}",
        f": >{_STARTS}",  # An operator's restart interrupts the delay, and so resets the count.
        "IFS=. read now rest </proc/uptime",
        "count=$((now - last < 30 ? count + 1 : 1))",
        "delay=$((count < 4 ? 0 : count > 8 ? 30 : 1 << (count - 4)))",
        "sleep $delay",
        f"echo $count $((now + delay)) >{_STARTS}",
    ]
)
BACK_OFF = f"""\
# After three failures in a row, each within 30 s of the start, a start waits 1 s, doubling to 30 s.
ExecStartPre=-+/bin/sh -c '{_DELAY_START}'
ExecStopPost=-+/bin/sh -c '[ $SERVICE_RESULT != success ] || rm -f {_STARTS}'\
""".replace("$", "$$")
"""It is a shell script because Python may be what is broken. RestartSteps needs systemd 254, and
counts failures that are months apart, which would delay an agent beyond its lease."""

NEEDRESTART_RULE = f"""{MARK}
# Restarts on several hosts at once would stop the cluster. Use `primacy restart --rolling`.
$nrconf{{override_rc}}{{qr(^primacy-)}} = 0;
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitPaths:
    """The names and paths in one node's units."""

    cluster: str
    node: NodeId
    python: Path
    sources: Path
    """Where the package `primacy` is imported from."""
    config: Path
    state_dir: Path

    @property
    def agent_unit(self) -> str:
        return f"primacy-{self.cluster}-{self.node}.service"

    @property
    def guard_unit(self) -> str:
        return guard_unit_name(self.cluster, self.node)

    @property
    def launcher(self) -> Path:
        """The launcher's socket."""
        return launcher_socket(self.state_dir)


def launcher_socket(state_dir: Path) -> Path:
    return state_dir / "launcher" / "launcher.sock"


def guard_unit(placed: UnitPaths, masked: tuple[str, ...]) -> str:
    """Return the launcher's unit.

    With KillMode=process, its children survive a crash of the launcher. On a normal stop, the
    launcher terminates them and waits for them.
    """
    arguments: list[object] = [
        "-S",
        "-P",
        "-m",
        "primacy.runtime.launcher",
        placed.launcher,
    ]
    # This shuts PostgreSQL down cleanly, and does nothing for other engines.
    shut_down: list[object] = ["-P", "-m", "primacy.engines.postgresql.shutdown", placed.state_dir]
    return f"""{_head(masked)}
[Unit]
Description=primacy: guard, database and router of {placed.node} in {placed.cluster}
After=local-fs.target network.target
RequiresMountsFor={_quoted(str(placed.state_dir))}
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={_command(placed.python, arguments)}
ExecStop=-{_switch_over(placed)} $MAINPID
ExecStop=-{_command(placed.python, shut_down)} $MAINPID
Environment={_quoted(f"PYTHONPATH={placed.sources}")}
Restart=always
RestartSec=100ms
{BACK_OFF}
KillMode=process
TimeoutStopSec=3600
OOMPolicy=continue
OOMScoreAdjust=-600
LimitNOFILE=65535
LimitMEMLOCK=infinity
LimitCORE=0
TasksMax=infinity
# No CapabilityBoundingSet and no User: a guard that is root and drops the database's user needs
# CAP_KILL, or the kernel cannot deliver the signal that ends the database with its guard.

[Install]
WantedBy=multi-user.target
"""


def agent_unit(placed: UnitPaths, masked: tuple[str, ...]) -> str:
    """Return the agent's unit. KillMode=mixed stops its children, such as clones and hooks."""
    arguments: list[object] = ["run", "--config", placed.config, "--node", placed.node]
    arguments = ["-P", "-m", "primacy.cli.main", *arguments, "--launcher", placed.launcher]
    return f"""{_head(masked)}
[Unit]
Description=primacy: agent of {placed.node} in {placed.cluster}
Wants=network-online.target {placed.guard_unit}
After=network-online.target {placed.guard_unit}
RequiresMountsFor={_quoted(str(placed.state_dir))}
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={_command(placed.python, arguments)}
ExecStop=-{_switch_over(placed)} $MAINPID
Environment={_quoted(f"PYTHONPATH={placed.sources}")}
Restart=always
RestartPreventExitStatus=78
RestartSec=100ms
{BACK_OFF}
KillMode=mixed
TimeoutStopSec=45
OOMScoreAdjust=-800
CPUWeight=1000
IOWeight=1000
LimitNOFILE=65535

[Install]
WantedBy=multi-user.target
"""


def single_unit(
    description: str, arguments: Iterable[object], *, owner: int, python: Path, sources: Path
) -> str:
    """Return the unit of a command that needs only one file, and runs as that file's owner."""
    return f"""{MARK}
[Unit]
Description=primacy: {description}
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=exec
User={owner}
ExecStart={_command(python, ["-P", "-m", "primacy.cli.main", *arguments])}
Environment={_quoted(f"PYTHONPATH={sources}")}
Restart=always
RestartSec=500ms
{BACK_OFF}
NotifyAccess=main
WatchdogSignal=SIGKILL
NoNewPrivileges=yes
LimitNOFILE=65535
LimitCORE=0

[Install]
WantedBy=multi-user.target
"""


def is_ours(text: str) -> bool:
    return text.startswith(MARK + "\n")


def masked_by(text: str) -> tuple[str, ...]:
    """Return the units that were masked when this unit was installed."""
    for line in text.splitlines():
        if line.startswith(MASKED):
            return tuple(line.removeprefix(MASKED).split())
    return ()


def _switch_over(placed: UnitPaths) -> str:
    arguments = [placed.config, placed.node, placed.agent_unit, placed.guard_unit]
    return _command(placed.python, ["-P", "-m", "primacy.local.unit_stop", *arguments])


def _head(masked: tuple[str, ...]) -> str:
    return "\n".join([MARK, *([MASKED + " ".join(masked)] if masked else [])])


def _command(program: Path, arguments: Iterable[object]) -> str:
    """Build an ExecStart line. systemd expands `$` in arguments, but not in the program path."""
    if any(letter in UNSAFE for letter in str(program)):
        raise Rejected(
            f"systemd cannot start a program whose path has quotes or backslashes: {program}",
            hint="Install primacy elsewhere.",
        )
    quoted = (_quoted(str(argument)).replace("$", "$$") for argument in arguments)
    return " ".join([_quoted(str(program)), *quoted])


def _quoted(argument: str) -> str:
    """Quote a word for systemd, escaping `%`, quotes and backslashes."""
    if any(letter < " " for letter in argument):
        raise Rejected(f"{argument!r} has a control character", hint="Use another path.")
    escaped = argument.replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    is_plain = escaped and all(letter.isalnum() or letter in "-_./:=%@+," for letter in escaped)
    return escaped if is_plain else f'"{escaped}"'
