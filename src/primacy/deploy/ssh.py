"""A session with one host, through the system's `ssh`.

The only remote command is `sh`. Everything else, including all names, paths and secrets, travels
on its standard input, so that no shell interprets it and no process list shows it.

1. `_SCRIPT` becomes root, with `sudo` if necessary.
2. `_AS_ROOT` looks for Python 3.11 or newer, and otherwise reports whether apt could install one.
   primacy's own Python comes after the distribution's, since the session may have to repair it.
3. `LOADER` receives the source of `MODULES`, and runs `remote.main`.
4. Each call is then one line of JSON, followed by the contents of any files. Answers begin with
   `MARK`, which sets them apart from other output.
"""

import asyncio
import inspect
import json
import re
import shlex
import shutil
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Any

from primacy.clock import SystemClock
from primacy.deploy import remote, remote_commands, remote_files
from primacy.errors import Rejected, Unavailable

OPTIONS = (
    "-T",
    "-oBatchMode=yes",
    "-oConnectTimeout=20",
    "-oServerAliveInterval=15",
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
)
"""Batch mode refuses an unknown host key instead of asking about several hosts at once. The last
two options set aside what the user has configured for interactive sessions."""
DESTINATION_CHARS_MAX = 300
SHELL_CHARACTERS = "'\"`$;&|<>(){}\\*?!#"
"""`ssh` may pass a destination to a shell, as part of a ProxyCommand."""
LINE_BYTES_MAX = 1 << 23
GREETING_WITHIN_S = 120.0
QUIET_FOR_S = 15.0
AGAIN = "Run the command again to continue."
NO_CONNECTION = re.compile(r"ssh: connect to host|ssh: Could not resolve|open failed|timed out")
"""What `ssh` says about a host that does not answer, directly or behind a jump host."""

Files = Mapping[str, Path | bytes]
"""Files to send, by their relative names on the host."""

MODULES = (remote_commands, remote_files, remote)
"""What a host runs. Each may import only the standard library and those before it."""
# Without an argument, this only tests the version of Python.
LOADER = f"""
import sys
if sys.version_info < (3, 11): sys.exit(1)
if sys.argv[1:]:
    print({remote_commands.MARK + json.dumps({"result": "ready"})!r}, flush=True)
    for name, source in __import__("json").loads(sys.stdin.buffer.readline()):
        module = sys.modules[name] = type(sys)(name)
        exec(source, vars(module))
    module.main()
"""
# `$1` is `LOADER`. Without Python, the script waits for a line that tells it to install one.
_AS_ROOT = f"""
export PATH={remote.PATH} LC_ALL=C.UTF-8
for python in python3 python3.14 python3.13 python3.12 python3.11 {" ".join(remote.PYTHON_PATTERNS)}
do
    if $python -I -c "$1" 2>/dev/null; then exec $python -I -c "$1" serve; fi
done
if command -v python3 >/dev/null || ! command -v apt-get >/dev/null; then
    echo '{remote_commands.MARK}{{"result": "unsuitable"}}'
    exit
fi
echo '{remote_commands.MARK}{{"result": "installable"}}'
read -r wanted || exit
exec </dev/null
({remote.APT_UPDATE}) && {remote.APT} install --yes --no-install-recommends python3-venv >&2 &&
    echo '{remote_commands.MARK}{{"result": null}}'
"""
_SCRIPT = (
    f"set -- sh -c {shlex.quote(_AS_ROOT)} sh {shlex.quote(LOADER)};"
    ' if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi\n'
)


def command_line(destination: str, user: str = "") -> list[str]:
    """Return the `ssh` command for a destination. `user` applies unless it names its own."""
    for text in (destination, user):
        is_plain = text.isprintable() and not any(each in SHELL_CHARACTERS for each in text)
        if not is_plain or text.startswith("-") or len(text) > DESTINATION_CHARS_MAX:
            raise Rejected(
                f"{text[:DESTINATION_CHARS_MAX]!r} cannot be given to ssh",
                hint="Put an unusual host or user name into a Host entry of ~/.ssh/config.",
            )
    login = ["-l", user] if user and "@" not in destination else []
    return ["ssh", *OPTIONS, *login, "--", destination, "sh"]


def remedy_for(output: str, command: Sequence[str]) -> str:
    """Say what to do about a session that ended with this output before it began."""
    # The command as a user would type it, without our options and the final `sh`.
    login = shlex.join(each for each in command[:-1] if each not in (*OPTIONS, "--"))
    if "Host key verification failed" in output:
        return f"Run `{login}` once, and check the host's key."
    if NO_CONNECTION.search(output):
        return (
            "Check that the host and its sshd are running. If SSH needs another address or port,"
            " use ~/.ssh/config or --ssh NODE=DESTINATION."
        )
    if "must have a tty" in output:
        return "Log in as root with --ssh-user root, or turn off requiretty in sudoers."
    if "sudo" in output:
        return "Log in as root with --ssh-user root, or let this user run sudo without a password."
    return (
        f"Make `{login}` work without a prompt. --ssh-user names another user, and"
        " --ssh NODE=DESTINATION another destination."
    )


class Session:
    """Calls the operations of `remote.py`, one at a time. A failure ends the session."""

    def __init__(
        self, process: asyncio.subprocess.Process, errors: IO[bytes], show: Callable[[str], None]
    ) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process, self._input, self._output = process, process.stdin, process.stdout
        self._errors = errors
        self._login_output: deque[str] = deque(maxlen=remote_commands.OUTPUT_LINES_MAX)
        """A shell that refuses the login gives its reason on standard output."""
        self.show = show
        self.python = ""
        """The state of the host's Python: `ready`, `installable` with apt, or `unsuitable`.

        Only a session that is ready serves requests. It is empty until the login has answered.
        """

    async def begin(self) -> None:
        self._input.write(_SCRIPT.encode())
        self.python = await self._answer()
        if self.python == "ready":
            sources = [(each.__name__, inspect.getsource(each)) for each in MODULES]
            self._input.write(f"{json.dumps(sources)}\n".encode())

    async def install_python(self) -> None:
        self._input.write(b"install\n")
        await self._answer()

    async def call(self, operation: Callable[..., object], **arguments: object) -> Any:
        """Return the operation's result. Raises `Unavailable` if it or the connection fails."""
        return await self.upload(operation, None, **arguments)

    async def upload(
        self, operation: Callable[..., object], files: Files | None, **arguments: object
    ) -> Any:
        """Call an operation that receives files."""
        if files is not None:
            arguments["files"] = [(name, *_mode_and_size(each)) for name, each in files.items()]
        request = json.dumps({"operation": operation.__name__, **arguments})
        with suppress(ConnectionError):  # The answer has the reason.
            self._input.write(f"{request}\n".encode())
            for source in (files or {}).values():
                for chunk in _chunks(source):
                    self._input.write(chunk)
                    await self._input.drain()
        return await self._answer()

    async def _answer(self) -> Any:
        """Read up to the next result and return it, showing any progress on the way.

        Raises `Unavailable` for an error, a lost connection, or a login that does not answer.
        """
        clock = SystemClock()
        began_s = clock.now_s()
        while True:
            try:
                async with asyncio.timeout(QUIET_FOR_S):
                    line = await self._output.readline()
            except TimeoutError:
                if not self.python and clock.now_s() - began_s > GREETING_WITHIN_S:
                    raise Unavailable("the login does not answer", hint=AGAIN) from None
                self.show(f"still working after {clock.now_s() - began_s:.0f} s")
                continue
            if not line.endswith(b"\n"):
                raise Unavailable(await self._exit_reason(), hint=AGAIN)
            # A login may print anything before an answer.
            _, mark, text = line.partition(remote_commands.MARK.encode())
            if not (mark or self.python):
                self._login_output.append(line.decode(errors="replace").rstrip())
            message = json.loads(text) if mark else {}
            if "result" in message:
                return message["result"]
            if "error" in message:
                raise Unavailable(message["error"].strip().removesuffix("."), hint=AGAIN)
            if "progress" in message:
                self.show(message["progress"])

    async def _exit_reason(self) -> str:
        """Wait for `ssh` to exit, and return its last lines of output as the reason."""
        await self._process.wait()
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").strip().splitlines()
        if not self.python:
            lines = [*filter(None, self._login_output), *lines]
        output = "\n".join(lines[-remote_commands.OUTPUT_LINES_MAX :]).removesuffix(".")
        return output or "the connection was lost"


def _chunks(source: Path | bytes) -> Iterator[bytes]:
    if isinstance(source, bytes):
        yield source
    elif source.is_file():
        with source.open("rb") as file:
            while chunk := file.read(remote_files.CHUNK_BYTES):
                yield chunk


def _mode_and_size(source: Path | bytes) -> tuple[int, int | None]:
    """Return the permissions and the size with which a file is sent. A directory has no size."""
    if isinstance(source, bytes):
        return 0o644, len(source)
    status = source.stat()
    return status.st_mode & 0o755, status.st_size if source.is_file() else None


@asynccontextmanager
async def session(command: Sequence[str], show: Callable[[str], None]) -> AsyncIterator[Session]:
    """Log in and become root. Raises `Unavailable`, whose hint is the remedy."""
    if shutil.which(command[0]) is None:
        raise Rejected("ssh was not found", hint="On Debian: apt-get install openssh-client")
    with tempfile.TemporaryFile() as errors:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=errors, limit=LINE_BYTES_MAX
        )
        try:
            opened = Session(process, errors, show)
            try:
                await opened.begin()
            except Unavailable as error:
                raise Unavailable(error.what, hint=remedy_for(error.what, command)) from error
            yield opened
        finally:
            await _end(process)


async def _end(process: asyncio.subprocess.Process) -> None:
    if process.stdin is not None:
        process.stdin.close()
    with suppress(ProcessLookupError):
        process.terminate()
    with suppress(TimeoutError):  # A shared connection may keep the pipes open.
        async with asyncio.timeout(1):
            await process.wait()
