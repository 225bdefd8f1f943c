"""Write and remove a node's systemd units, whose text comes from `units.py`.

Removal reverses exactly what the installation did. Neither changes unit files written by others,
and neither starts or stops a service.

The installation also *masks* the units of the database's own package, so that they cannot start a
second server. A comment in the node's units lists the masks that it has created.
"""

import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import primacy
from primacy.config import Config
from primacy.daemon.systemd.units import (
    NEEDRESTART_RULE,
    UnitPaths,
    agent_unit,
    guard_unit,
    is_ours,
    masked_by,
    single_unit,
)
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.runtime.files import replace_file, sync_directory
lazy from primacy.daemon import app_router
lazy from primacy.gateway.postgresql import service_file

UNIT_DIR = Path("/etc/systemd/system")
NEEDRESTART_FILE = Path("/etc/needrestart/conf.d/primacy.conf")
SOURCES = Path(primacy.__file__).resolve().parents[1]
UNIT_BYTES_MAX = 1 << 16
DEV_NULL = Path("/dev/null")
SYSTEMCTL_WITHIN_S = 60.0

Run = Callable[[Sequence[str]], int]
"""Runs a program and returns its exit code."""


@dataclass(frozen=True, slots=True)
class Plan:
    files: dict[Path, str]
    masks: dict[str, Path]
    """The units to mask, each with the path of its link to /dev/null."""


def unit_paths(config: Config, node: str, path: Path) -> UnitPaths:
    config.node(node)  # Raises for an unknown name.
    return UnitPaths(
        cluster=config.cluster.name,
        node=NodeId(node),
        python=Path(sys.executable),
        sources=SOURCES,
        config=path.absolute(),
        state_dir=config.state_dir(node),
    )


def plan_install(paths: UnitPaths, unit_dir: Path, *, server_units: Sequence[str]) -> Plan:
    """Plan the installation, which masks `server_units`.

    Raises `Conflict` if this would replace a file that primacy did not write.
    """
    before = [_read_own(unit_dir / paths.agent_unit), _read_own(unit_dir / paths.guard_unit)]
    masked_before = masked_by(before[0] or "")
    masks: dict[str, Path] = {}
    for name in server_units:
        mask = unit_dir / name
        target = mask.readlink() if mask.is_symlink() else mask
        # A link to another of the server's units is covered by that unit's mask.
        is_alias = target.name != name and target.name in server_units
        if not (mask.is_symlink() or mask.exists()):
            masks[name] = mask
        # A custom unit is refused only at the first installation, when there is no agent unit yet.
        elif target != DEV_NULL and not is_alias and before[0] is None:
            raise Conflict(
                f"{mask} is a custom unit that would start a second server",
                hint="Remove it, or move it to another name.",
            )
    masked = tuple(sorted({*masked_before, *masks}))
    return Plan(
        {
            unit_dir / paths.guard_unit: guard_unit(paths, masked),
            unit_dir / paths.agent_unit: agent_unit(paths, masked),
        },
        masks,
    )


def plan_app_router(file: Path, unit_dir: Path) -> Plan:
    """Plan the one unit of an application's router. Raises `Conflict` as `plan_install` does."""
    router = app_router.load_file(file)
    unit = unit_dir / f"primacy-{router.cluster}-app-router.{router.name}.service"
    return _plan_single(unit, "router for the applications on this host", "app-router run", file)


def plan_gateway(file: Path, unit_dir: Path) -> Plan:
    """Plan the one unit of a gateway to shards. Raises `Conflict` as `plan_install` does."""
    unit = unit_dir / f"primacy-{service_file.load_file(file).cluster}-shards.gateway.service"
    return _plan_single(unit, "gateway to PostgreSQL shards", "shard serve --file", file)


def _plan_single(unit: Path, description: str, command: str, file: Path) -> Plan:
    _read_own(unit)
    text = single_unit(
        description,
        [*command.split(), file.absolute()],
        owner=file.stat().st_uid,
        python=Path(sys.executable),
        sources=SOURCES,
    )
    return Plan({unit: text}, {})


def write_units(plan: Plan) -> None:
    """Write each file atomically. Raises `Rejected` on failure.

    The units go first because they record the masks, so that `uninstall` can also undo an
    interrupted installation.
    """
    try:
        for path, text in plan.files.items():
            replace_file(path, [text.encode()], mode=0o644)
        for mask in plan.masks.values():
            mask.symlink_to(DEV_NULL)
    except OSError as error:
        raise Rejected(
            f"the units cannot be written: {error.strerror}: {error.filename}",
            hint="Run it as root, with a --unit-dir that exists.",
        ) from error


def sync_units(unit_dir: Path) -> None:
    """Make masks and removals durable, and the links of `systemctl enable`, which syncs nothing."""
    for directory in (*unit_dir.glob("*.wants"), unit_dir):
        if directory.is_dir():
            sync_directory(directory)


def update_needrestart(unit_dir: Path, warn: Callable[[str], None]) -> None:
    """Exempt primacy's units while the host has any, even if needrestart is installed later."""
    if unit_dir != UNIT_DIR:
        return
    try:
        exists = _read_own(NEEDRESTART_FILE) is not None
        if any(unit_dir.glob("primacy-*.service")):
            NEEDRESTART_FILE.parent.mkdir(parents=True, exist_ok=True)
            replace_file(NEEDRESTART_FILE, [NEEDRESTART_RULE.encode()], mode=0o644)
        elif exists:
            NEEDRESTART_FILE.unlink()
    except (PrimacyError, OSError) as error:
        warn(f"the exemption from needrestart was not updated: {error}")


def installed_files(paths: UnitPaths, unit_dir: Path) -> list[Path]:
    """Return the installed files, with the masks before the units that record them.

    Raises `Conflict` if primacy did not write one of the units.
    """
    files: list[Path] = []
    masked: set[str] = set()
    for name in (paths.agent_unit, paths.guard_unit):
        text = _read_own(unit_dir / name)
        if text is not None:
            files.append(unit_dir / name)
            masked |= set(masked_by(text))
    for name in sorted(masked):
        mask = unit_dir / name
        if mask.is_symlink() and mask.readlink() == DEV_NULL:
            files.insert(0, mask)
    return files


def refuse_while_running(paths: UnitPaths, systemctl: Run) -> None:
    for unit in (paths.agent_unit, paths.guard_unit):
        if systemctl(["is-active", "--quiet", unit]) == 0:
            raise Conflict(
                f"{unit} is running",
                hint=f"Stop the node with `primacy stop --node {paths.node}`.",
            )


def _read_own(path: Path) -> str | None:
    """Return a unit's text, or None if absent. Raises `Conflict` if primacy did not write it."""
    if not path.exists():
        return None
    text = path.read_bytes()[:UNIT_BYTES_MAX].decode(errors="replace")
    is_empty = not text and path.is_file()  # A power cut could leave that with earlier releases.
    if not (is_empty or is_ours(text)):
        raise Conflict(
            f"{path} was not written by `primacy service install`",
            hint="Move or remove the file first.",
        )
    return text


def systemctl_of(unit_dir: Path) -> Run:
    """Return a function that runs `systemctl`.

    If systemd does not manage `unit_dir`, the function does nothing and reports units as inactive.
    """
    program = shutil.which("systemctl")
    is_managed = unit_dir == UNIT_DIR and Path("/run/systemd/system").is_dir()
    if program is None or not is_managed:
        return lambda _arguments: 1

    def run(arguments: Sequence[str]) -> int:
        try:
            done = subprocess.run(
                [program, *arguments],
                stdin=subprocess.DEVNULL,
                timeout=SYSTEMCTL_WITHIN_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise Unavailable(
                f"systemctl {' '.join(arguments)} failed: {error}", hint="Run it by hand."
            ) from error
        if done.returncode != 0 and arguments[0] != "is-active":
            raise Unavailable(
                f"systemctl {' '.join(arguments)} ended with {done.returncode}",
                hint="Run that command manually to see the cause.",
            )
        return done.returncode

    return run
