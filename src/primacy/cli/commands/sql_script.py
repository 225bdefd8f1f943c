"""Runs a script of SQL statements and dot-commands in the SQL shell, with `.read` and `.once`."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

from primacy.cli.commands.sql_shell import Shell, split_arguments
from primacy.cli.format import printable
from primacy.driver.exceptions import at_line
from primacy.driver.scripts import is_complete, numbered_statements
from primacy.errors import PrimacyError, Rejected
from primacy.runtime.files import sync_directory
from primacy.textfile import read_text

SCRIPT_BYTES_MAX = 1 << 30
READ_DEPTH_MAX = 16


class ScriptRunner:
    """Keeps what lasts from one script to the next, as between the lines of a terminal."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._depth = 0
        self._next_output: tuple[Path, str] | None = None
        """The file for the output of the next statement or command, and its encoding."""

    def run(self, text: str) -> None:
        """Run statements and commands until `.quit` or the first error, which names its line."""
        shell = self._shell
        for line, part in parts_of(text, shell.statements, shell.is_complete):
            if shell.is_over:
                return
            try:
                self._run_part(part)
            except PrimacyError as error:
                error.what = printable(error.what)
                at_line(error, line)
                raise

    def _run_part(self, part: str) -> None:
        match split_arguments(part) if part.startswith(".") else []:
            case [".once", name] | [".once", "--bom" | "-bom", name] as words if (
                name[0] not in "|-"
            ):
                self._next_output = (
                    Path(name).expanduser(),
                    "utf-8-sig" if len(words) == 3 else "utf-8",
                )
            case [".read", name] if not name.startswith("|"):
                with self._redirected_once():
                    self._read(Path(name).expanduser())
            case [".headers" | ".header" | ".mode" | ".separator" | ".nullvalue" | ".json", *_]:
                self._shell.run(part)  # These print nothing.
            case _:
                with self._redirected_once():
                    self._shell.run(part)

    def _read(self, path: Path) -> None:
        if self._depth >= READ_DEPTH_MAX:
            what = f".read is nested more than {READ_DEPTH_MAX} deep"
            raise Rejected(what, hint="Check that no script reads itself.")
        text = read_text(path, bytes_max=SCRIPT_BYTES_MAX, keep_newlines=True)
        self._depth += 1
        try:
            self._shell.prepare_for_script(text)
            with self._shell.script():
                self.run(text if "\n" in text else text.replace("\r", "\n"))
        except PrimacyError as error:
            error.what = f"{path}, {error.what}"
            raise
        finally:
            self._depth -= 1

    @contextmanager
    def _redirected_once(self) -> Iterator[None]:
        """Send the block's output to the file of a preceding `.once`, if there was one.

        An existing file is replaced only when the whole output has been written.
        """
        if (next_output := self._next_output) is None:
            yield
            return
        self._next_output = None
        path, encoding = next_output
        # A device or a pipe is written directly. A file is written as a draft, and then renamed.
        is_device = path.exists() and not path.is_file()
        path = path if is_device else path.resolve()
        draft = path if is_device else path.with_name(f".{path.name}.part")
        try:
            with ExitStack() as stack:
                if not is_device:
                    stack.callback(draft.unlink, missing_ok=True)
                with draft.open("w", encoding=encoding, newline="") as file, redirect_stdout(file):
                    if not is_device and path.exists():
                        draft.chmod(path.stat().st_mode)
                    yield
                    if not is_device:
                        file.flush()
                        os.fsync(file.fileno())
                if not is_device:
                    draft.replace(path)
                    sync_directory(path.parent)
        except OSError as error:
            raise Rejected(
                f"cannot write {path}: {error.strerror}", hint="Check the path."
            ) from error


def parts_of(
    text: str,
    statements: Callable[..., Iterable[tuple[int, str]]] = numbered_statements,
    is_complete: Callable[[str], bool] = is_complete,
) -> Iterator[tuple[int, str]]:
    """The statements and dot-commands of a script, each with its line number."""
    begin = 0
    line = 1
    for command in re.finditer(r"^[ \t]*\..*", text, re.MULTILINE):
        pending = text[begin : command.start()]
        # Inside an unfinished statement, a line that begins with a dot is SQL.
        if is_complete(f";{pending}"):
            yield from statements(pending, line=line)
            line += pending.count("\n")
            yield line, command[0].strip()
            begin = command.end()
    yield from statements(text[begin:], line=line)
