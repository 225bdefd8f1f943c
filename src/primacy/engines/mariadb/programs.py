"""Runs the server's utility programs as child processes, and collects their error output."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

from primacy.engines.process import SEARCH_PATH, program_path
from primacy.errors import PrimacyError, Unavailable

WORDS_MAX = 4000
"""The number of bytes kept from the end of a program's error output."""


@asynccontextmanager
async def running(
    argv: Sequence[str],
    *,
    has_input: bool = False,
    has_output: bool = False,
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator["Program"]:
    """Run a program, and kill it if it is still running when the context exits."""
    pipe, nothing = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
    process = await asyncio.create_subprocess_exec(
        program_path(argv[0]),
        *argv[1:],
        stdin=pipe if has_input else nothing,
        stdout=pipe if has_output else nothing,
        stderr=pipe,
        env={"PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8", **(environment or {})},
    )
    problem: PrimacyError | OSError | None = None
    try:
        async with asyncio.TaskGroup() as tasks:
            program = Program(argv[0], process)
            tasks.create_task(program.listen())
            try:
                yield program
            except (PrimacyError, OSError) as error:
                problem = error  # Raised below: a task group would wrap it in a group.
            finally:
                program.kill()
    finally:
        while process.stdout is not None and await process.stdout.read(1 << 16):
            pass  # `wait` does not return until the output has been read to its end.
        await process.wait()
    if problem is not None:
        raise problem


class Program:
    """A child process whose error output is collected while it runs."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self._name = name
        self._process = process
        self.pid = process.pid
        self.on_lines: Callable[[str], None] = lambda _: None
        """Receives the error output, in whole lines."""
        self._tail = b""
        self._has_said_all = asyncio.Event()

    @property
    def words(self) -> str:
        """The end of the error output, or only its `ERROR` lines if it has any.

        MariaDB's client also echoes the failed statement, which may be rows in base64.
        """
        said = self._tail.decode(errors="replace").strip()
        errors = [line for line in said.splitlines() if line.startswith("ERROR ")]
        return " / ".join(errors) or said

    async def listen(self) -> None:
        stream = self._process.stderr
        while stream is not None and (chunk := await stream.read(1 << 14)):
            begun = self._tail.rpartition(b"\n")[2]
            self.on_lines((begun + chunk).rpartition(b"\n")[0].decode(errors="replace"))
            self._tail = (self._tail + chunk)[-WORDS_MAX:]
        self._has_said_all.set()

    async def read(self, size: int) -> bytes:
        """Read from standard output. Returns no bytes at end of file."""
        stream = self._process.stdout
        return b"" if stream is None else await stream.read(size)

    async def write(self, content: bytes) -> None:
        """Write to standard input. Raises `Unavailable` if the program has exited."""
        stream = self._process.stdin
        try:
            if stream is not None:
                stream.write(content)
                await stream.drain()
        except (BrokenPipeError, ConnectionResetError) as error:
            await self._has_said_all.wait()
            raise Unavailable(
                f"{self._name} ended early: {self.words}", hint="Check the program's output."
            ) from error

    async def ends(self, *, within_s: float) -> bool:
        """Return whether the program exits in this time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                await self._process.wait()
        return self._process.returncode is not None

    async def ended(self) -> int:
        """Close the input, wait for the program and its error output, and return the exit code."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        code = await self._process.wait()
        await self._has_said_all.wait()
        return code

    async def succeeded(self) -> None:
        """Wait for the program, and raise `Unavailable` with its error output if it failed."""
        code = await self.ended()
        if code != 0:
            raise Unavailable(
                f"{self._name} failed with code {code}: {self.words}",
                hint="Check the program's output.",
            )

    def kill(self) -> None:
        if self._process.returncode is not None:
            return
        try:
            self._process.kill()
        except ProcessLookupError:
            return  # It has already exited.
