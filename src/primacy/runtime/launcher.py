"""Start the processes that must outlive the agent: `python -S -P -m primacy.runtime.launcher
SOCKET`.

The launcher has its own systemd unit and is the parent of the guard and the router, so the agent's
unit can restart without them. It serves only root and its own user, and never restarts anything. On
SIGTERM it terminates its children and waits for them. If it is killed they keep running, and the
next launcher finds them in `launched.json`. It uses only the standard library.
"""

import json
import os
import select
import signal
import socket
import sys
from pathlib import Path

from primacy.errors import PrimacyError
from primacy.runtime.processes import ProcessName, Watched, boot_id, watch
from primacy.runtime.release import note_release
from primacy.runtime.spawn import Launch, peer_uid, received, spawn
from primacy.runtime.stderr import print_error

REQUEST_WITHIN_S = 1.0
"""The timeout for reading a request, so that an idle client cannot block the launcher."""

LAUNCHED_NAME = "launched.json"


class Launcher:
    """Serves launch requests and reaps children in a single poll loop."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._children: dict[int, Watched] = {}
        self._is_ending = False
        # A signal writes to this pipe, which ends the wait in `run`.
        self._wakeup, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGPIPE):
            signal.signal(ignored, signal.SIG_IGN)
        self._listener = _listen(path)
        note_release(path)
        for name in self._load_children():
            child = watch(name.pid, started=name.started)
            if child is not None:
                self._children[name.pid] = child

    def run(self) -> None:
        """Serve until SIGTERM has arrived and every child has exited."""
        _log(f"ready at {self._path}, {len(self._children)} process(es) of an earlier launcher")
        poll = select.poll()
        poll.register(self._wakeup, select.POLLIN)
        poll.register(self._listener.fileno(), select.POLLIN)
        polled_fds: set[int] = set()
        while not self._is_ending or self._children:
            for child in self._children.values():
                if child.fileno() not in polled_fds:
                    polled_fds.add(child.fileno())
                    poll.register(child.fileno(), select.POLLIN)
            for fd, _ in poll.poll():
                if fd == self._wakeup:
                    _drain(fd)
                elif fd == self._listener.fileno():
                    self._serve()
            for child in [each for each in self._children.values() if each.has_exited()]:
                if child.fileno() in polled_fds:  # It may have exited before it was registered.
                    polled_fds.remove(child.fileno())
                    poll.unregister(child.fileno())
                self._reap(child)
            if self._is_ending:
                self._end_children()
        _log("all child processes have exited")

    # ---- requests

    def _serve(self) -> None:
        """Accept a connection, read its one request and answer it."""
        connection, _ = self._listener.accept()
        with connection:
            connection.settimeout(REQUEST_WITHIN_S)
            if peer_uid(connection) not in (0, os.geteuid()):
                _log(f"refused a request of uid {peer_uid(connection)}")
                return
            try:
                request, files = received(connection)
            except OSError as error:
                _log(f"cannot read a request: {error}")
                return
            try:
                answer = self._launch(request)
            finally:
                for fd in files:
                    os.close(fd)
            try:
                connection.send(json.dumps(answer).encode())
            except OSError as error:
                _log(f"cannot send an answer: {error}")

    def _launch(self, request: Launch | None) -> dict[str, int | str]:
        """Start the process. Return the answer to the client: its `pid`, or a `reason`."""
        if request is None or not request.argv:
            return {"reason": "not a request of this version"}
        if self._is_ending:
            return {"reason": "the launcher is ending"}
        try:
            pid = spawn(request)
        except (PrimacyError, ValueError) as error:
            return {"reason": str(error)}
        child = watch(pid)
        if child is None:
            return {"reason": "it exited at once"}
        self._children[pid] = child
        self._save_children()
        _log(f"started {pid}: {' '.join(request.argv)}")
        return {"pid": pid}

    # ---- children

    def _reap(self, child: Watched) -> None:
        try:
            _, status = os.waitpid(child.name.pid, os.WNOHANG)
            _log(f"{child.name.pid} has exited: {os.waitstatus_to_exitcode(status)}")
        except ChildProcessError:
            _log(f"{child.name.pid} has exited; an earlier launcher had started it")
        del self._children[child.name.pid]
        child.close()
        self._save_children()

    def _end_children(self) -> None:
        for child in self._children.values():
            child.kill(signal.SIGTERM)

    def _on_sigterm(self, _number: int, _frame: object) -> None:
        self._is_ending = True

    # ---- state for the next launcher

    def _save_children(self) -> None:
        """Save the list of children. Errors such as a full disk are only logged."""
        names = [list(child.name) for child in self._children.values()]
        temporary = self._path.parent / f"{LAUNCHED_NAME}.new"
        try:
            temporary.write_text(json.dumps({"boot": boot_id().hex(), "launched": names}) + "\n")
            temporary.replace(self._path.parent / LAUNCHED_NAME)
        except OSError as error:
            _log(f"{LAUNCHED_NAME} cannot be written: {error}")

    def _load_children(self) -> list[ProcessName]:
        try:
            saved = json.loads((self._path.parent / LAUNCHED_NAME).read_text())
            if saved["boot"] != boot_id().hex():
                return []
            return [ProcessName(int(pid), int(started)) for pid, started in saved["launched"]]
        except FileNotFoundError:
            return []
        except (OSError, ValueError, KeyError, TypeError) as error:
            _log(f"{LAUNCHED_NAME} cannot be read: {error}")
            return []


def _listen(path: Path) -> socket.socket:
    """Listen on a Unix socket that only this user can open.

    It is bound through /proc, because the path of a socket is limited to about 100 bytes.
    """
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    old_umask = os.umask(0o177)
    folder = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    try:
        listener.bind(f"/proc/self/fd/{folder}/{path.name}")
    finally:
        os.close(folder)
        os.umask(old_umask)
    listener.listen(16)
    return listener


def _drain(fd: int) -> None:
    try:
        while os.read(fd, 4096):
            continue
    except BlockingIOError:
        return


def _log(line: str) -> None:
    print_error(f"launcher {line}")


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        _log("expected one argument: the socket path")
        return 2
    Launcher(Path(arguments[0])).run()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
