"""Forks the database process so that it cannot outlive its guard.

A watchdog process stands between the two. If the guard dies, the watchdog kills all of the
database's processes together. If the watchdog dies, the kernel kills the database and the guard
kills the rest. This module is part of the guard and uses only the standard library.

The guard and the watchdog are subreapers, so a process that starts its own session, as PostgreSQL's
backends do, remains their descendant.

The database's process drops its privileges first and sets `PR_SET_PDEATHSIG` afterwards, because
the kernel clears that setting when credentials change. For the same reason, the guard refuses a
server program that is set-user-ID or has file capabilities. The child then checks that its parent
is still the watchdog. A guard that runs as root needs `CAP_KILL`.

The kernel also clears the setting when an AppArmor profile takes effect during `exec`. The child
therefore enters the server's profile beforehand, if the profile has the `ix` rule that `primacy
service install` adds. Without that rule, a confined server survives if the guard and the watchdog
are killed at once, until the agent kills it.

A *subreaper* is a process that adopts its orphaned descendants. `PR_SET_PDEATHSIG` asks the kernel
for a signal when the parent dies.
"""

import ctypes
import json
import os
import pwd
import resource
import signal
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from primacy.runtime import apparmor
from primacy.runtime.pidfd import pidfd_open, pidfd_send_signal
from primacy.runtime.process_tree import descendants, kill_together
from primacy.runtime.processes import ProcessName, process_start_time

_LIBC = ctypes.CDLL(None, use_errno=True)
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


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
    has_death_pipe: bool = False
    """Whether the database's children learn of its death from a pipe, as PostgreSQL's do."""
    relay_log: str = ""
    """The relay log's path without a number, if the database needs `ack_relay.py` beside it."""
    deleted_at_shutdown: str = ""
    """The file that `shutdown_trap.py` watches, if a primary must not shut down by itself."""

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
            has_death_pipe=bool(raw.get("has_death_pipe")),
            relay_log=str(raw.get("relay_log", "")),
            deleted_at_shutdown=str(raw.get("deleted_at_shutdown", "")),
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise StartRefused(f"{path} is not a guard specification: {error!r}") from error


@dataclass(frozen=True, slots=True)
class Forked:
    """The database process, after a successful exec."""

    name: ProcessName
    pidfd: int

    def kill(self) -> None:
        """Kill all descendants of the guard together: the watchdog, the database and its own."""
        with suppress(ProcessLookupError):  # Searching takes milliseconds, so stop this one first.
            pidfd_send_signal(self.pidfd, signal.SIGSTOP)
        kill_together(descendants)

    def hold_death_pipe(self) -> list[int]:
        """Open the pipes that the database polls, for writing, and return the descriptors.

        While they are open, its children cannot tell that something else has killed it.
        """
        process = Path(f"/proc/{self.name.pid}")
        descriptors = []
        with _as_owner_of(process):
            for link in (process / "fd").iterdir():
                with suppress(FileNotFoundError):  # The descriptor was closed meanwhile.
                    # The fourth word of fdinfo is the descriptor's flags in octal. The database
                    # polls those that are read-only and non-blocking.
                    flags = int((process / "fdinfo" / link.name).read_bytes().split()[3], 8)
                    is_polled = flags & (os.O_ACCMODE | os.O_NONBLOCK) == os.O_NONBLOCK
                    if is_polled and link.readlink().name.startswith("pipe:"):
                        descriptors.append(os.open(link, os.O_WRONLY | os.O_NONBLOCK))
        return descriptors


@contextmanager
def _as_owner_of(process: Path) -> Iterator[None]:
    """Take a process's user. In a container, even root cannot open another user's descriptors."""
    uid = os.geteuid()
    gid = os.getegid()
    owner = process.stat()
    try:
        os.setegid(owner.st_gid)
        os.seteuid(owner.st_uid)
        yield
    finally:
        os.seteuid(uid)
        os.setegid(gid)


def become_subreaper() -> None:
    """Inherit orphaned descendants, so that none of them can leave this process's tree."""
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def resign_as_subreaper() -> None:
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def bind_to_parent(parent_pid: int, number: int) -> None:
    """Ask for a signal when the parent dies, and exit if it already has."""
    if _LIBC.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent_pid:
        os._exit(1)


def fork_database(spec: GuardSpec, after_fork: Callable[[], None] = lambda: None) -> Forked:
    """Fork the watchdog and the database process, and wait until the database's exec succeeds.

    The watchdog calls `after_fork` first. Must be called from the main thread of a subreaper.
    Raises `StartRefused` on failure.
    """
    account = account_of(spec)
    _check_death_signal_survives(spec.argv[0], os.geteuid() if account is None else account.pw_uid)
    limits = _limits(spec)
    log_fd = _open_log(spec.log_path, account)
    reader, writer = os.pipe2(os.O_CLOEXEC)
    guard_pid = os.getpid()
    if os.fork() == 0:
        try:
            after_fork()
            _run_watchdog(
                guard_pid,
                lambda parent: _become_database(
                    spec, account, limits=limits, log_fd=log_fd, error_fd=writer, parent_pid=parent
                ),
            )
        finally:
            os._exit(0)
    os.close(writer)
    os.close(log_fd)
    with os.fdopen(reader, "rb") as report:
        # The child writes its process ID, and then the reason if it fails.
        pid, reason = report.readline(), report.read()  # Ends at exec, which closes the other end.
    if reason or not pid:
        with suppress(ChildProcessError):
            while True:
                os.wait()
        raise StartRefused(reason.decode(errors="replace") or f"cannot fork for {spec.argv[0]}")
    return Forked(ProcessName(int(pid), process_start_time(int(pid)) or 0), pidfd_open(int(pid)))


def _run_watchdog(guard_pid: int, become_database: Callable[[int], NoReturn]) -> None:
    """Be the watchdog: reap orphans until the guard or the database exits, then kill the rest.

    The database is not reaped, so that the guard inherits it and reads its exit code.
    """
    signals = {signal.SIGTERM, signal.SIGCHLD}
    own_pid = os.getpid()
    signal.set_wakeup_fd(-1)
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    become_subreaper()
    bind_to_parent(guard_pid, signal.SIGTERM)
    if (database_pid := os.fork()) == 0:
        become_database(own_pid)
    os.closerange(0, os.sysconf("SC_OPEN_MAX"))
    try:
        while signal.sigwait(signals) == signal.SIGCHLD:
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if exited.si_pid == database_pid:
                    return
                os.waitpid(exited.si_pid, 0)
    finally:
        kill_together(descendants)


def _become_database(
    spec: GuardSpec,
    account: pwd.struct_passwd | None,
    *,
    limits: list[tuple[int, tuple[int, int]]],
    log_fd: int,
    error_fd: int,
    parent_pid: int,
) -> NoReturn:
    """Set up the forked child and execute the database program."""
    step = "prepare"
    try:
        os.write(error_fd, b"%d\n" % os.getpid())
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGPIPE):
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        os.setsid()
        null_fd = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null_fd, 0)
        os.dup2(log_fd, 1)
        os.dup2(log_fd, 2)
        step = "set the limits of"
        for limit, values in limits:
            resource.setrlimit(limit, values)
        step = "change to the user of"
        become_user(account, apparmor.profile_to_enter(spec.argv[0]))
        step = "bind to the guard"  # Must follow the user change, which clears the signal.
        bind_to_parent(parent_pid, signal.SIGKILL)
        step = "enter the directory of"
        os.chdir(spec.directory)
        os.umask(spec.umask)
        step = "execute"
        os.execve(spec.argv[0], spec.argv, spec.environment)
    except (OSError, ValueError) as error:
        os.write(error_fd, f"cannot {step} {spec.argv[0]}: {error}".encode())
    finally:
        os._exit(127)


def become_user(account: pwd.struct_passwd | None, profile: str = "") -> None:
    """Give up root for good, and enter an AppArmor profile if one is named."""
    if account is not None:
        os.initgroups(account.pw_name, account.pw_gid)
    apparmor.enter(profile)
    if account is not None:
        os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
        os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)


def account_of(spec: GuardSpec) -> pwd.struct_passwd | None:
    """Return the user to change to, or None if the database keeps the guard's user."""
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


def _check_death_signal_survives(program: str, uid: int) -> None:
    """Refuse a program that gains privileges at exec.

    It would lose the parent-death signal, and could outlive its guard and its deadline.
    """
    try:
        details = Path(program).stat()
        # On a file system mounted with nosuid, the program gains nothing.
        is_ignored = os.statvfs(program).f_flag & os.ST_NOSUID
    except OSError:
        return  # The exec will fail in the same way and report the error.
    is_setuid = details.st_mode & stat.S_ISUID and details.st_uid != uid
    is_setgid = details.st_mode & stat.S_ISGID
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
