"""Runs a database's utility programs as child processes, and collects their messages.

Every program gets a minimal environment, and is killed when its caller stops waiting for it.

- `run_briefly` asks a program for its version or has it check its options.
- `running` streams data to or from a program on the event loop.
- `run_collecting` runs a program from the event loop, possibly as another user.
- `start_blocking` and `run_blocking` are for threads that make backups and restore them.
"""

import asyncio
import ctypes
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from primacy.engines.process import SEARCH_PATH, program_path
from primacy.errors import PrimacyError, Unavailable
from primacy.runtime import apparmor
from primacy.runtime.confinement import confinement
from primacy.runtime.processes import watch
from primacy.runtime.systems import require_linux

DIRECTORY = "\0directory"
"""An argument that `start_blocking` replaces by a short path to the working directory. The path
also works for a user who cannot enter that directory's parents."""

# How much of the end of its messages is kept for each kind of program.
STREAMING_OUTPUT_BYTES_MAX = 4000
COLLECTED_OUTPUT_CHARS_MAX = 16_384
BLOCKING_OUTPUT_BYTES_MAX = 64 << 10

BRIEFLY_S = 60.0

Owner = tuple[int, int] | None
"""The user and group IDs to run as, or None for those of this process."""

_DAMAGED_PAGE = re.compile(r"failed to read page after \d+ retries\. File .+? to be corrupted")
"""What `mariadb-backup` says before it prints a damaged page, with the rows in it."""
_PR_SET_PDEATHSIG = 1
_NOBODY = 65534


def server_owner(user: str | None) -> Owner:
    """Return the IDs under which a root agent runs the server's programs.

    If the user does not exist yet, they are those of `nobody`.
    """
    if user is None or os.geteuid() != 0:
        return None
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        return _NOBODY, _NOBODY
    return account.pw_uid, account.pw_gid


def _environment(extra: Mapping[str, str] | None) -> dict[str, str]:
    return {"PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8", **(extra or {})}


def _spawn(
    argv: Sequence[str],
    *,
    owner: tuple[int, int] | None,
    dies_with_parent: bool,
    environment: Mapping[str, str] | None = None,
    restrict: Callable[[], None] = lambda: None,
    **popen_options: Any,
) -> subprocess.Popen[Any]:
    """Start a program, as the user and group in `owner` if given.

    All programs start here and not through the event loop, because loops and their releases differ
    in whether and how they change a child's user.

    With `dies_with_parent`, the kernel kills the program when the calling thread or process ends,
    and `restrict` is called in the child.
    """
    user, group = owner or (None, None)
    before_exec = None
    if dies_with_parent:
        prctl = ctypes.CDLL(None).prctl
        profile = apparmor.profile_to_enter(argv[0])

        def before_exec() -> None:
            apparmor.enter(profile)
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            restrict()

    return subprocess.Popen(
        argv,
        env=_environment(environment),
        user=user,
        group=group,
        extra_groups=None if user is None else [],
        preexec_fn=before_exec,
        **popen_options,
    )


def run_briefly(
    argv: Sequence[str], *, owner: Owner, environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program that only answers a question. Raises `OSError` or `TimeoutExpired`. Blocks."""
    with _spawn(
        argv,
        owner=owner,
        dies_with_parent=False,
        environment=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        errors="replace",
        cwd="/",
    ) as process:
        try:
            output, errors = process.communicate(timeout=BRIEFLY_S)
        finally:
            process.kill()
    return subprocess.CompletedProcess(argv, process.returncode, output, errors)


# ---- streaming on the event loop


@asynccontextmanager
async def running(
    argv: Sequence[str],
    *,
    has_input: bool = False,
    has_output: bool = False,
    environment: Mapping[str, str] | None = None,
    owner: Owner = None,
) -> AsyncIterator[Program]:
    """Run a program, and kill it if it is still running when the context exits."""
    body_error: PrimacyError | OSError | None = None
    async with AsyncExitStack() as stack:
        with ExitStack() as child_ends:
            stdin, child_stdin = socket.socketpair()
            stack.enter_context(stdin).setblocking(False)  # noqa: FBT003 - it takes no keywords.
            child_ends.enter_context(child_stdin)
            stdout, child_stdout = await _output_stream(stack, child_ends)
            stderr, child_stderr = await _output_stream(stack, child_ends)
            process = _spawn(
                [program_path(argv[0]), *argv[1:]],
                owner=owner,
                dies_with_parent=False,
                environment=environment,
                stdin=child_stdin if has_input else subprocess.DEVNULL,
                stdout=child_stdout if has_output else subprocess.DEVNULL,
                stderr=child_stderr,
                cwd=owner and "/",  # Another user may be unable to enter this process's directory.
            )
        program = Program(argv[0], process, stdin, stdout, stderr)
        stack.push_async_callback(program.wait)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(program.collect_error_output())
            try:
                yield program
            except (PrimacyError, OSError) as error:
                body_error = error  # Raised below: a task group would wrap it in a group.
            finally:
                program.kill()
    if body_error is not None:
        raise body_error


async def _output_stream(
    own_ends: AsyncExitStack, child_ends: ExitStack
) -> tuple[asyncio.StreamReader, socket.socket]:
    """Return a stream, and the socket through which a child writes to it."""
    own_end, child_end = socket.socketpair()
    child_ends.enter_context(child_end)
    reader, writer = await asyncio.open_unix_connection(sock=own_end)
    own_ends.callback(writer.close)
    return reader, child_end


class Program:
    """A child process whose error output is collected while it runs."""

    def __init__(
        self,
        name: str,
        process: subprocess.Popen[bytes],
        stdin: socket.socket,
        stdout: asyncio.StreamReader,
        stderr: asyncio.StreamReader,
    ) -> None:
        self._name = name
        self._process = process
        self._stdin, self._stdout, self._stderr = stdin, stdout, stderr
        self.pid = process.pid
        self.on_lines: Callable[[str], None] = lambda _: None
        """Receives the error output, in whole lines."""
        self._tail = b""
        self._damage = ""
        self._error_output_ended = asyncio.Event()

    @property
    def error_output(self) -> str:
        """The end of the error output, or only its `ERROR` lines if it has any.

        MariaDB's client also echoes the failed statement, which may be rows in base64. For the
        same reason, only the cause is returned if a backup has failed at a damaged page.
        """
        text = self._tail.decode(errors="replace").strip()
        errors = [line for line in text.splitlines() if line.startswith("ERROR ")]
        return self._damage or " / ".join(errors) or text

    async def collect_error_output(self) -> None:
        while chunk := await self._stderr.read(1 << 14):
            partial_line = self._tail.rpartition(b"\n")[2]
            lines = (partial_line + chunk).rpartition(b"\n")[0].decode(errors="replace")
            self.on_lines(lines)
            if not self._damage and (found := _DAMAGED_PAGE.search(lines)):
                self._damage = found[0]
            self._tail = (self._tail + chunk)[-STREAMING_OUTPUT_BYTES_MAX:]
        self._error_output_ended.set()

    async def read(self, size: int) -> bytes:
        """Read from standard output. Returns no bytes at end of file."""
        return await self._stdout.read(size)

    async def write(self, content: bytes) -> None:
        """Write to standard input. Raises `Unavailable` if the program has exited."""
        try:
            await asyncio.get_running_loop().sock_sendall(self._stdin, content)
        except (BrokenPipeError, ConnectionResetError) as error:
            await self._error_output_ended.wait()
            raise self._failure("ended early") from error

    async def wait(self) -> int:
        """Wait for the program to exit, and return its exit code."""
        if self._process.poll() is None and (watched := watch(self.pid)):
            with closing(watched):
                await watched.exited()
        return self._process.wait()

    async def exits(self, *, within_s: float) -> bool:
        """Return whether the program exits in this time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self.wait()
        return self._process.returncode is not None

    async def exit_code(self) -> int:
        """Close the input, wait for the program and its error output, and return the exit code."""
        self._stdin.close()
        code = await self.wait()
        await self._error_output_ended.wait()
        return code

    async def succeeded(self) -> None:
        """Wait for the program, and raise `Unavailable` with its error output if it failed."""
        code = await self.exit_code()
        if code != 0:
            raise self._failure(f"failed with code {code}")

    def kill(self) -> None:
        self._process.kill()

    def _failure(self, what: str) -> Unavailable:
        return Unavailable(
            f"{self._name} {what}: {self.error_output}", hint="Check the program's output."
        )


# ---- collecting the output in a thread


async def run_collecting(
    argv: Sequence[str],
    *,
    owner: tuple[int, int] | None = None,
    environment: Mapping[str, str] | None = None,
    stdin: IO[bytes] | None = None,
    on_line: Callable[[str], None] | None = None,
    cwd: Path = Path("/"),
) -> tuple[int, str]:
    """Run a program, and return its exit code and the end of its output and error output.

    `on_line` is called in another thread. Cancelling the call kills the program and its children,
    and waits for it.
    """
    process = _spawn(
        argv,
        owner=owner,
        dies_with_parent=False,
        environment=environment,
        stdin=stdin or subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        cwd=cwd,
        start_new_session=True,
    )
    reading = asyncio.get_running_loop().run_in_executor(None, _read_lines, process, on_line)
    try:
        output = await asyncio.shield(reading)
    except BaseException:
        with suppress(ProcessLookupError):
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
        await asyncio.wait([reading])
        raise
    return process.returncode, output


def _read_lines(process: subprocess.Popen[str], on_line: Callable[[str], None] | None) -> str:
    tail = ""
    with process:
        for line in process.stdout or ():
            tail = (tail + line)[-COLLECTED_OUTPUT_CHARS_MAX:]
            if on_line is not None:
                on_line(line)
    return tail


# ---- blocking

_LACK_OF_HOST = re.compile(
    "No space left|Disk quota|File too large|Read-only file system|Input/output error"
    "|Temporary file write failure|table '.*' is full|disk is full|[Ee]rr(or|no|code):? 28\\b"
    "|allocate memory|[Oo]ut of (shared |sort )?memory|Too many open files|Permission denied"
    '|error while loading shared libraries|could not load library|could not access file "\\$libdir'
    "|locale is incompatible with operating system|could not create locale"
)


def is_lack_of_host(message: str) -> bool:
    """Whether a server's message is about its host's disk, memory, libraries or locales."""
    return bool(_LACK_OF_HOST.search(message))


class ProgramFailed(Unavailable):
    """A database's program has exited with an error."""

    is_fault_of_host = False
    """It was killed or lacked a resource, which says nothing about the data that it worked on."""


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The restrictions on a program that works on data from an archive.

    Where the kernel can enforce them, the program writes only to its working directory and to
    `writable`, and cannot use TCP.
    """

    writable: Sequence[Path] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class BlockingProgram:
    """A running program and the file that collects its messages."""

    name: str
    process: subprocess.Popen[bytes]
    log: IO[bytes]

    def output(self) -> str:
        """Return the end of the program's messages."""
        fd = self.log.fileno()
        start = max(0, os.fstat(fd).st_size - BLOCKING_OUTPUT_BYTES_MAX)
        return os.pread(fd, BLOCKING_OUTPUT_BYTES_MAX, start).decode(errors="replace")

    def failure(self) -> Unavailable:
        """Return an error that quotes the program's last messages, and says who is at fault."""
        lines = self.output().strip().splitlines()
        errors = [each for each in lines if "[ERROR]" in each or "FATAL" in each] or lines
        error = ProgramFailed(
            f"{self.name} failed: {' '.join(errors[-4:])}",
            hint="Check the free disk space and the program's version.",
        )
        is_killed = self.process.returncode in (-signal.SIGKILL, -signal.SIGTERM, -signal.SIGINT)
        error.is_fault_of_host = is_killed or is_lack_of_host(self.output())
        return error

    def wait(self) -> str:
        """Wait for the program to succeed, and return its messages."""
        if self.process.wait() != 0:
            raise self.failure()
        return self.output()


@contextmanager
def start_blocking(
    argv: Sequence[str],
    cwd: Path,
    *,
    owner: tuple[int, int] | None = None,
    is_piped: bool = False,
    sandbox: Sandbox | None = None,
) -> Iterator[BlockingProgram]:
    """Start a program, which is killed when the block ends or this process dies.

    A program with an `owner` must refer to `cwd` by the argument `DIRECTORY`.

    With `is_piped`, its standard output is a pipe. Otherwise that goes to the file with its
    messages.
    """
    # The error message continues this sentence.
    require_linux(f"this command starts {Path(argv[0]).name} and")
    with ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile())
        if owner is not None:  # AppArmor lets a server write only its own temporary files.
            os.fchown(log.fileno(), *owner)
        fd = os.open(cwd, os.O_PATH)
        stack.callback(os.close, fd)
        arguments = [f"/proc/self/fd/{fd}" if each == DIRECTORY else each for each in argv[1:]]
        restrictions: dict[str, Any] = {}
        if sandbox is not None:
            restrict = stack.enter_context(confinement([cwd, *sandbox.writable]))
            restrictions = {"restrict": restrict, "environment": sandbox.environment}
        process = _spawn(
            [program_path(argv[0]), *arguments],
            owner=owner,
            dies_with_parent=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if is_piped else log,
            stderr=log,
            pass_fds=[fd],
            cwd=cwd if owner is None else "/",
            **restrictions,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        yield BlockingProgram(Path(argv[0]).name, process, log)


def run_blocking(
    argv: Sequence[str],
    cwd: Path,
    *,
    source: IO[bytes] | None = None,
    sink: IO[bytes] | None = None,
    owner: tuple[int, int] | None = None,
    sandbox: Sandbox | None = None,
) -> str:
    """Run a program that reads `source` or writes `sink`, and return its messages."""
    is_piped = sink is not None
    with start_blocking(argv, cwd, owner=owner, is_piped=is_piped, sandbox=sandbox) as program:
        stdin = program.process.stdin
        stdout = program.process.stdout
        if stdin is not None:
            with suppress(BrokenPipeError), stdin:  # The exit status reports an early end.
                if source is not None:
                    shutil.copyfileobj(source, stdin)
        if stdout is not None and sink is not None:
            shutil.copyfileobj(stdout, sink)
        return program.wait()
