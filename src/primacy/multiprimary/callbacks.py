"""Runs the application's conflict callbacks.

They run in the link's process, so a slow or broken one cannot hold up the database.
"""

import ctypes
import importlib
import runpy
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass
from pathlib import Path

from primacy.engines.sqlite.storage.images import Value
from primacy.engines.sqlite.storage.merge.messages import MergeStopped, Question

TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class Version:
    """A value that one site wrote, with the time of its hybrid logical clock."""

    value: Value
    site: str
    time_s: float


@dataclass(frozen=True, slots=True)
class ColumnConflict:
    """The argument of a callback. It is the same at every site."""

    table: str
    key: dict[str, Value]
    column: str
    versions: tuple[Version, ...]
    """Two or more, oldest first."""

    @property
    def values(self) -> list[Value]:
        return [each.value for each in self.versions]


class Callbacks:
    """Loads each function when it is first needed, and again after it has failed."""

    def __init__(self, sources: Mapping[str, str], directory: Path) -> None:
        self._sources = sources
        self._directory = directory
        self._loaded: dict[str, Callable[[ColumnConflict], object]] = {}

    def check(self, name: str) -> None:
        """Raises `MergeStopped` if the callback cannot be loaded."""
        self._run_limited(name, "cannot be loaded", lambda: self._load(name))

    def answer(self, question: Question) -> Value:
        """Raises `MergeStopped` if the callback fails, hangs or returns an unusable value."""
        versions = tuple(Version(*each) for each in question.versions)
        conflict = ColumnConflict(question.table, question.key, question.column, versions)
        name = question.callback

        def call() -> Value:
            self._load(name)
            return _storable(self._loaded[name](conflict))

        return self._run_limited(name, f"failed on {question.table}.{question.column}", call)

    def _load(self, name: str) -> None:
        if name in self._loaded:
            return
        source, _, function = self._sources[name].rpartition(":")
        path = self._directory / f"{source.removesuffix('.py')}.py"
        is_file = source.endswith(".py") or path.exists()
        namespace = runpy.run_path(str(path)) if is_file else vars(importlib.import_module(source))
        if not callable(namespace.get(function)):
            raise LookupError(f"{source} has no function {function}")
        self._loaded[name] = namespace[function]

    def _run_limited(self, name: str, failure: str, work: Callable[[], Value]) -> Value:
        """Run `work` in a thread with a time limit, and turn any failure into `MergeStopped`.

        `failure` is the message's verb phrase, such as "cannot be loaded".
        """
        if name not in self._sources:
            raise MergeStopped(
                "callback",
                f"the configuration has no callback {name}",
                hint=f'Add {name} = "FILE.py:FUNCTION" under [conflicts.callbacks] at every site.',
            )
        outcome = Future[Value]()

        def run() -> None:
            try:
                outcome.set_result(work())
            except BaseException as error:  # noqa: BLE001 - even sys.exit() only stops the link.
                outcome.set_exception(error)

        thread = threading.Thread(target=run, name=f"callback {name}", daemon=True)
        thread.start()
        is_done = wait([outcome], TIMEOUT_S).done
        error = outcome.exception() if is_done else TimeoutError(f"no result in {TIMEOUT_S:g} s")
        if error is None:
            return outcome.result()
        if not outcome.done():
            _interrupt(thread)
        self._loaded.pop(name, None)
        sys.modules.pop(self._sources[name].rpartition(":")[0], None)
        raise MergeStopped(
            "callback",
            f"the callback {name} {failure}: {type(error).__name__}: {str(error)[:300]}",
            hint="Correct the function. A stopped link loads it again and continues.",
        ) from error


def _interrupt(thread: threading.Thread) -> None:
    """End an endless loop. Otherwise each retry of the link would leave another one running."""
    ident = ctypes.c_ulong(thread.ident or 0)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(SystemExit))


def _storable(result: object) -> Value:
    """Return a callback's result as a plain value that SQLite can store, or raise an error."""
    match result:
        case int() if -(1 << 63) <= result < 1 << 63:
            return int(result)
        case float():
            return float(result)
        case str():
            return result.encode().decode()  # Refuses lone surrogates.
        case None | bytes():
            return result
        case _:
            raise TypeError(f"SQLite cannot store its result, of type {type(result).__name__}")
