"""Forks the database process so that it cannot outlive its guard.

The child changes its user before it requests the parent-death signal, because the kernel clears
that request when credentials change. It then checks that the guard is still its parent. This module
is part of the guard and uses only the standard library.
"""

import ctypes
import json
import os
import pwd
import resource
import signal
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from primacy.runtime.pidfd import pidfd_open, pidfd_send_signal
from primacy.runtime.processes import ProcessName, process_start_time

_LIBC = ctypes.CDLL(None, use_errno=True)
_PR_SET_PDEATHSIG = 1


class StartRefused(Exception):
    """The database cannot be started as specified. An operator must fix the cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardSpec:
    """The guard's start parameters, passed in a JSON file."""

    argv: tuple[str, ...]
    page_path: Path
    """A path in an existing directory on tmpfs."""
    socket_path: Path
    status_path: Path
    log_path: Path
    """The file to which the database's standard output and error are appended."""
    user: str | None = None
    """The user to run the database as, if the guard is root. None keeps the guard's user."""
    directory: Path = Path("/")
    environment: dict[str, str] = field(default_factory=dict)
    """The complete environment. Nothing is inherited."""
    rlimits: dict[str, tuple[int, int]] = field(default_factory=dict)
    """`{"NOFILE": (soft, hard)}`; -1 is unlimited."""
    umask: int = 0o077

    def encode(self) -> bytes:
        paths = ("page_path", "socket_path", "status_path", "log_path", "directory")
        raw = {name: getattr(self, name) for name in self.__slots__}
        return json.dumps(raw | {name: str(raw[name]) for name in paths}, indent=1).encode()


def read_spec(path: Path) -> GuardSpec:
    """Read a specification. Raises `StartRefused` if the file is unreadable or invalid."""
    try:
        raw = json.loads(path.read_bytes())
        return GuardSpec(
            argv=tuple(str(word) for word in raw["argv"]),
            page_path=Path(raw["page_path"]),
            socket_path=Path(raw["socket_path"]),
            status_path=Path(raw["status_path"]),
            log_path=Path(raw["log_path"]),
            user=None if raw.get("user") is None else str(raw["user"]),
            directory=Path(raw.get("directory", "/")),
            environment={str(k): str(v) for k, v in raw.get("environment", {}).items()},
            rlimits={str(k): (int(v[0]), int(v[1])) for k, v in raw.get("rlimits", {}).items()},
            umask=int(raw.get("umask", 0o077)),
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise StartRefused(f"{path} is not a guard specification: {error!r}") from error


@dataclass(frozen=True, slots=True)
class Forked:
    """The database process, after a successful exec."""

    name: ProcessName
    pidfd: int

    def kill(self) -> None:
        """Send SIGKILL to the process and its process group."""
        try:
            pidfd_send_signal(self.pidfd, signal.SIGKILL)
            os.killpg(self.name.pid, signal.SIGKILL)
        except ProcessLookupError:
            return  # It has already exited.


def fork_database(spec: GuardSpec) -> Forked:
    """Fork the database process and wait until its exec succeeds.

    Must be called from the guard's main thread. Raises `StartRefused` on failure.
    """
    account = _account(spec)
    _check_bond(spec.argv[0], os.geteuid() if account is None else account.pw_uid)
    limits = _limits(spec)
    log_fd = _open_log(spec.log_path, account)
    error_reader, error_writer = os.pipe2(os.O_CLOEXEC)
    guard_pid = os.getpid()
    pid = os.fork()
    if pid == 0:
        _become_database(
            spec, account, limits=limits, log_fd=log_fd, error_fd=error_writer, guard_pid=guard_pid
        )
    os.close(error_writer)
    os.close(log_fd)
    pidfd = pidfd_open(pid)
    name = ProcessName(pid, process_start_time(pid) or 0)
    with os.fdopen(error_reader, "rb") as errors:
        reason = errors.read()  # Ends at exec, which closes the other end.
    if reason:
        os.waitpid(pid, 0)
        raise StartRefused(reason.decode(errors="replace"))
    return Forked(name, pidfd)


def _become_database(
    spec: GuardSpec,
    account: pwd.struct_passwd | None,
    *,
    limits: list[tuple[int, tuple[int, int]]],
    log_fd: int,
    error_fd: int,
    guard_pid: int,
) -> NoReturn:
    """Set up the forked child and execute the database program."""
    step = "prepare"
    try:
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGPIPE):
            signal.signal(number, signal.SIG_DFL)
        os.setsid()
        null_fd = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null_fd, 0)
        os.dup2(log_fd, 1)
        os.dup2(log_fd, 2)
        step = "set the limits of"
        for limit, values in limits:
            resource.setrlimit(limit, values)
        step = "change to the user of"
        if account is not None:
            os.initgroups(account.pw_name, account.pw_gid)
            os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
            os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)
        step = "bind to the guard"  # Must follow the user change, which clears the signal.
        if _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
        if os.getppid() != guard_pid:
            os._exit(1)  # The guard died before the parent-death signal was set.
        step = "enter the directory of"
        os.chdir(spec.directory)
        os.umask(spec.umask)
        step = "execute"
        os.execve(spec.argv[0], spec.argv, spec.environment)
    except (OSError, ValueError) as error:
        os.write(error_fd, f"cannot {step} {spec.argv[0]}: {error}".encode())
    finally:
        os._exit(127)


def _account(spec: GuardSpec) -> pwd.struct_passwd | None:
    if spec.user is None:
        return None
    try:
        account = pwd.getpwnam(spec.user)
    except KeyError as error:
        raise StartRefused(f"there is no user {spec.user!r} on this host") from error
    if account.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise StartRefused(f"only root can run the database as {spec.user!r}")
    return account


def _check_bond(program: str, uid: int) -> None:
    """Refuse a program that gains privileges at exec.

    It would lose the parent-death signal, and could outlive its guard and its deadline.
    """
    try:
        found = Path(program).stat()
        is_ignored = os.statvfs(program).f_flag & os.ST_NOSUID
    except OSError:
        return  # The exec will fail in the same way and report the error.
    is_setuid = found.st_mode & stat.S_ISUID and found.st_uid != uid
    is_setgid = found.st_mode & stat.S_ISGID
    gains = "a set-user-ID or set-group-ID bit" if is_setuid or is_setgid else ""
    if uid != 0 and _has_capabilities(program):
        gains = "file capabilities"
    if gains and not is_ignored:
        raise StartRefused(
            f"{program} has {gains}, so the kernel would not kill it when its guard exits. Run:"
            f" setcap -r {program}; chmod ug-s {program}"
        )


def _has_capabilities(program: str) -> bool:
    try:
        return bool(os.getxattr(program, "security.capability"))
    except OSError:
        return False  # The file has none, or the file system does not support them.


def _limits(spec: GuardSpec) -> list[tuple[int, tuple[int, int]]]:
    limits = []
    for name, values in spec.rlimits.items():
        number = getattr(resource, f"RLIMIT_{name}", None)
        if not isinstance(number, int):
            raise StartRefused(f"rlimits: {name!r} is not a resource limit of this system")
        limits.append((number, values))
    return limits


def _open_log(path: Path, account: pwd.struct_passwd | None) -> int:
    try:
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    except OSError as error:
        raise StartRefused(f"the log {path} cannot be opened: {error}") from error
    if account is not None:
        os.fchown(fd, account.pw_uid, account.pw_gid)
    return fd
