"""Start a process that outlives its parent, either directly or through the launcher.

A direct child has its own session but shares the parent's control group, so systemd stops both
together. The launcher is a separate service, and its children survive a restart of the agent's. The
launcher imports this module, so it uses only the standard library.
"""

import array
import json
import os
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from primacy.errors import Conflict, Unavailable
from primacy.runtime.unixsockets import connect

SOURCES = str(Path(__file__).resolve().parents[2])
"""The directory of this installation, so that a child process starts from its parent's version."""

MESSAGE_BYTES_MAX = 65536
ANSWER_WITHIN_S = 5.0
"""The launcher answers within milliseconds; one that does not is frozen or starved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """A program to start. `environment` is complete: nothing is inherited."""

    argv: Sequence[str]
    environment: Mapping[str, str]
    stdout: int | None = None
    """One of the caller's descriptors, or None to inherit from the caller or the launcher."""
    stderr: int | None = None


def launch(what: Launch, *, launcher: Path | None) -> int:
    """Start a program, through the `launcher` socket if given, and return its pid.

    Blocks for milliseconds. Raises `Unavailable` if the launcher does not respond, and `Conflict`
    if the program cannot be started.
    """
    return spawn(what) if launcher is None else _launch_through(what, launcher)


def spawn(what: Launch) -> int:
    """Start the program in a new session and return its pid. Raises `Conflict` on failure."""
    try:
        return _spawn(what)
    except OSError as error:
        raise Conflict(
            f"{what.argv[0]} cannot be started: {error.strerror}",
            hint="Check its path and permissions.",
        ) from error


def _spawn(what: Launch) -> int:
    actions: list[tuple[int, ...] | tuple[int, int, str, int, int]] = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
    ]
    for target, source in ((1, what.stdout), (2, what.stderr)):
        if source is not None:
            actions.append((os.POSIX_SPAWN_DUP2, source, target))
    try:
        return os.posix_spawn(
            what.argv[0],
            list(what.argv),
            dict(what.environment),
            file_actions=actions,
            setsid=True,
            setsigmask=[],
            setsigdef=[signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGPIPE],
        )
    except NotImplementedError:  # Python builds for old C libraries cannot pass `setsid`.
        child = subprocess.Popen(
            what.argv,
            env=what.environment,
            stdin=subprocess.DEVNULL,
            stdout=what.stdout,
            stderr=what.stderr,
            start_new_session=True,
        )
        child.returncode = 0  # The caller reaps the child; keep `subprocess` from doing so.
        return child.pid


def _launch_through(what: Launch, launcher: Path) -> int:
    files = [fd for fd in (what.stdout, what.stderr) if fd is not None]
    message = {
        "argv": list(what.argv),
        "environment": dict(what.environment),
        "has_stdout": what.stdout is not None,
        "has_stderr": what.stderr is not None,
    }
    with connected(launcher) as sock:
        try:
            socket.send_fds(sock, [json.dumps(message).encode()], files)
            answer = json.loads(sock.recv(MESSAGE_BYTES_MAX) or b"{}")
        except (OSError, ValueError) as error:
            raise _unreachable(launcher, str(error)) from error
    if "pid" not in answer:
        reason = answer.get("reason", "it closed the connection")
        raise Conflict(f"the launcher refused: {reason}", hint="See the log of its unit.")
    return int(answer["pid"])


def connected(path: Path) -> socket.socket:
    """Connect to the launcher. Raises `Unavailable` if it is not listening."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sock.settimeout(ANSWER_WITHIN_S)
    try:
        connect(sock, path)
    except OSError as error:
        sock.close()
        raise _unreachable(path, error.strerror or str(error)) from error
    return sock


def received(sock: socket.socket) -> tuple[Launch | None, list[int]]:
    """Receive a launch request and its descriptors, which the caller must close.

    The request is None if this version cannot parse it. May raise `OSError`.
    """
    message, files, _, _ = socket.recv_fds(sock, MESSAGE_BYTES_MAX, 2)
    for fd in files:  # `recv_fds` ignores its flags, so MSG_CMSG_CLOEXEC would have no effect.
        os.set_inheritable(fd, False)  # noqa: FBT003 - positional only.
    try:
        raw = json.loads(message)
        expected_count = int(bool(raw["has_stdout"])) + int(bool(raw["has_stderr"]))
        if len(files) != expected_count:
            return None, files
        descriptors = iter(files)
        return (
            Launch(
                argv=[str(word) for word in raw["argv"]],
                environment={str(k): str(v) for k, v in raw["environment"].items()},
                stdout=next(descriptors) if raw["has_stdout"] else None,
                stderr=next(descriptors) if raw["has_stderr"] else None,
            ),
            files,
        )
    except KeyError, TypeError, AttributeError, ValueError:
        return None, files


def peer_uid(sock: socket.socket) -> int:
    """Return the peer's user id, as reported by the kernel."""
    # `struct ucred` has three integers of four bytes: the pid, the uid and the gid.
    credentials = array.array("i")
    credentials.frombytes(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return credentials[1]


def _unreachable(path: Path, reason: str) -> Unavailable:
    return Unavailable(
        f"the launcher at {path} does not answer: {reason}",
        hint="Check that the node's primacy-...-guard.service is running.",
    )
