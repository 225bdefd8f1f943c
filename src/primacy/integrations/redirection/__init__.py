"""Makes `sqlite3.connect` return a connection to a cluster for certain paths.

`primacy exec` has this module imported when a Python process starts, so it loads the driver only
when one of the paths is opened.

The first redirection calls `_install`, which changes the process in three ways:

1. `sqlite3.connect` and sqlite3's classes (`classes.py`) are replaced by ones that look at the
   path.
2. `shutil.copyfile` copies a snapshot of the cluster in place of the file.
3. An audit hook refuses other uses of the path as a file (`file_access.py`), and notices databases
   that are not redirected (`other_files.py`).

The path itself holds a *placeholder*, a text file that SQLite cannot open, so that a process
without the redirection fails. An empty cluster has none, so child processes also learn of the path
from their environment. `primacy exec` gives them the URL too. `redirect` does not, because its
password would reach every child; such a child is refused until it redirects the path itself.
"""

import atexit
import importlib
import json
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cache, partial, wraps
from typing import Any, Self
lazy from pathlib import Path
lazy from tempfile import NamedTemporaryFile
lazy from urllib.parse import parse_qsl, unquote, urlsplit

from primacy.integrations.redirection import file_access
from primacy.integrations.redirection.classes import stand_in_for, stand_in_for_connection
from primacy.integrations.redirection.other_files import OtherFiles, warn
lazy from primacy.driver.exceptions import InterfaceError, NotSupportedError
lazy from primacy.driver.target import target_of
lazy from primacy.integrations.redirection import placeholder
lazy from primacy.integrations.redirection.cluster_file import ClusterFile
lazy from primacy.integrations.redirection.placeholder import MOVE_AWAY, TEXT
lazy from primacy.integrations.redirection.preparation import prepare

VARIABLE = "PRIMACY_REDIRECTIONS"
"""A JSON array with the `path`, `url` and working `directory` of each redirection.

An empty URL makes the process refuse the path.
"""

_ARGUMENTS = (
    *("database", "timeout", "detect_types", "isolation_level", "check_same_thread", "factory"),
    *("cached_statements", "uri"),
)
"""The arguments of `sqlite3.connect`, in order."""
_TRUE = ("1", "yes", "true", "on")

_ACTIVE: dict[str, Redirection] = {}
"""The redirections in force, by real path."""
_OTHER_FILES = OtherFiles()


class Redirection:
    """One redirected path. As a context manager, it ends the redirection with the block."""

    def __init__(self, path: str, url: str, directory: str) -> None:
        """Relative file names in the URL's options are below `directory`."""
        self.path = path
        self._url = url
        self._directory = directory
        self._replaced = _ACTIVE.get(path)
        self.needs_directory = False
        """Whether connecting fails, as with a file, if the placeholder cannot be created."""
        self.on_undo = ExitStack()
        _install()
        _ACTIVE[path] = self

    def undo(self) -> None:
        """Let the path lead where it did before. Open connections are not affected."""
        if _ACTIVE.get(self.path) is self:
            del _ACTIVE[self.path]
            if self._replaced is not None:
                _ACTIVE[self.path] = self._replaced
            self.on_undo.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def file(self) -> ClusterFile:
        if not self._url:
            raise NotSupportedError(
                f"{self.path} is redirected to a cluster in a parent process, but not in this one",
                hint="Call primacy.redirect here too, or start the program with `primacy exec`.",
            )
        return ClusterFile(self.path, self._url, self._directory)


def redirect(path: str | bytes | os.PathLike[str], url: str) -> Redirection:
    """Make `sqlite3.connect` for `path`, in any spelling, connect to the cluster at `url`.

    The connections have the defaults of sqlite3, so foreign keys are off. Other paths and
    `:memory:` are not affected. Another process, unless it is a fork, cannot open the path until it
    calls this too. Raises `InterfaceError` for an invalid URL, or if a database exists at the path.
    The result's `undo()` ends the redirection.
    """
    target_of(url)
    if os.fsdecode(path) in ("", ":memory:"):
        raise InterfaceError("only a file can be redirected", hint="Give the file's path.")
    file = Path(os.path.realpath(os.fsdecode(path)))
    had_placeholder = placeholder.is_present(file)
    prepare({file: url}, needs_directories=False)
    redirection = Redirection(str(file), url, str(Path.cwd()))
    if not had_placeholder:
        redirection.on_undo.callback(placeholder.remove, file)
    if all(each["path"] != str(file) for each in _inherited()):
        refusal = {"path": str(file), "url": "", "directory": ""}
        os.environ.update(inherited_with([refusal]))  # noqa: TID251 - it is passed on.
        redirection.on_undo.callback(_stop_passing_on, refusal)
    return redirection


def inherited_with(redirections: list[dict[str, str]]) -> dict[str, str]:
    """The environment variables that make a new Python process apply these redirections too."""
    own = str(Path(__file__).parents[1] / "startup")
    others = os.environ.get("PYTHONPATH", "")  # noqa: TID251 - it is passed on.
    search_path = [others] if others.split(os.pathsep)[0] == own else [own, others]
    return {
        VARIABLE: json.dumps([*_inherited(), *redirections]),
        "PYTHONPATH": os.pathsep.join(filter(None, search_path)),
    }


def _inherited() -> list[dict[str, str]]:
    return list(json.loads(os.environ.get(VARIABLE, "[]")))  # noqa: TID251 - a parent sets it.


def _stop_passing_on(redirection: dict[str, str]) -> None:
    remaining = [each for each in _inherited() if each != redirection]
    os.environ[VARIABLE] = json.dumps(remaining)  # noqa: TID251 - it is passed on.


def redirect_from_environment() -> None:
    for each in _inherited():
        Redirection(each["path"], each["url"], each["directory"]).needs_directory = True
        if not _size_of(each["path"]):
            atexit.register(_warn_if_written_locally, each["path"])


def _size_of(path: str) -> int:
    return os.path.getsize(path) if os.path.isfile(path) else 0  # noqa: PTH113, PTH202 - pathlib is slow to import.


def _warn_if_written_locally(path: str) -> None:
    """At exit, warn if a process without the redirection has created a database at the path.

    That is possible until the placeholder has been written.
    """
    if _size_of(path) not in (0, len(TEXT)):
        warn(f"{path!r} was written outside the redirection, and is not replicated. {MOVE_AWAY}")


@cache
def _install() -> None:
    """Replace sqlite3's entry points and `copyfile`, and refuse any other way to the files."""
    sqlite3 = importlib.import_module("_sqlite3")
    _replace("Connection", sqlite3.Connection, partial(stand_in_for_connection, opener=_open))
    _replace("Cursor", sqlite3.Cursor, stand_in_for)
    _replace("connect", sqlite3.connect, _redirecting)
    _replace("copyfile", shutil.copyfile, _copying_from_cluster)
    sys.addaudithook(_audit)
    atexit.register(_OTHER_FILES.check)


def _replace(name: str, original: Any, wrap: Callable[[Any], object]) -> None:
    """Replace a function or class wherever it has been imported."""
    replacement = wrap(original)
    for module in list(sys.modules.values()):
        if type(module) is type(sys) and vars(module).get(name) is original:
            vars(module)[name] = replacement


def _copying_from_cluster(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `shutil.copyfile`, which `copy`, `copy2` and `copytree` call too."""

    @wraps(original)
    def copyfile(src: Any, dst: Any, *, follow_symlinks: bool = True) -> Any:
        paths = file_access.opened(src, tuple(_ACTIVE))
        copies_link = not follow_symlinks and os.path.islink(src)  # noqa: PTH114 - as above.
        if not paths or copies_link or _ACTIVE[paths[0]].file().is_missing():
            return original(src, dst, follow_symlinks=follow_symlinks)
        with NamedTemporaryFile() as snapshot:  # A failure must not destroy an earlier copy.
            _ACTIVE[paths[0]].file().vacuum_into(snapshot.name)
            return original(snapshot.name, dst)

    return copyfile


def _redirecting(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def connect(*arguments: Any, **keywords: Any) -> Any:
        if (connection := _open(None, arguments, keywords)) is not None:
            return connection
        if len(arguments) <= _ARGUMENTS.index("factory"):
            # Its type remains what `sqlite3.Connection` names.
            keywords.setdefault("factory", sys.modules["_sqlite3"].Connection)
        return original(*arguments, **keywords)

    return connect


def _open(instance: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Connect to the cluster, or return None if the arguments name no redirected path.

    `instance` is a new instance of a subclass of `sqlite3.Connection` that is to be the connection.
    """
    options = dict(zip(_ARGUMENTS, arguments, strict=False))
    # The arguments are invalid, which sqlite3 itself will report.
    if len(options) != len(arguments) or not options.keys().isdisjoint(keywords):
        return None
    options |= keywords
    path, parameters = _file_of(options.pop("database", None), is_uri=bool(options.get("uri")))
    if path not in _ACTIVE:
        return None
    if (mode := parameters.get("mode", "rwc")) not in ("ro", "rw", "rwc"):
        raise importlib.import_module("_sqlite3").OperationalError(f"no such access mode: {mode}")
    is_read_only = mode == "ro" or parameters.get("immutable", "").lower() in _TRUE
    file = _ACTIVE[path].file()
    if _ACTIVE[path].needs_directory or os.access(os.path.dirname(path), os.W_OK):  # noqa: PTH120 - as above.
        file.ensure_placeholder(may_create=mode == "rwc")
    return file.connect(options, instance, is_read_only=is_read_only)


def _file_of(database: Any, *, is_uri: bool) -> tuple[str, dict[str, str]]:
    """The real path that SQLite would open, or "" for none, and the parameters of a URI."""
    if not _ACTIVE or not isinstance(database, str | bytes | os.PathLike):
        return "", {}
    name, parameters = os.fsdecode(database), {}
    if name.startswith("file:") and (is_uri or _always_parses_uris()):
        uri = urlsplit(name)
        name, parameters = unquote(uri.path, errors="surrogateescape"), dict(parse_qsl(uri.query))
    is_in_memory = parameters.get("mode") == "memory" or parameters.get("vfs") == "memdb"
    if name in ("", ":memory:") or is_in_memory or "\0" in name:
        return "", {}
    return os.path.realpath(name), parameters


@cache
def _always_parses_uris() -> bool:
    """Debian's SQLite, for example, reads `file:` names as URIs even without `uri=True`."""
    with closing(importlib.import_module("_sqlite3").Connection(":memory:")) as connection:
        return bool(connection.execute("SELECT sqlite_compileoption_used('USE_URI')").fetchone()[0])


def _audit(event: str, arguments: tuple[object, ...]) -> None:
    if not _ACTIVE:
        return
    if _OTHER_FILES.watched:
        _OTHER_FILES.check_if_due()
    if event == "sqlite3.connect":
        _check_local_database(arguments[0])
    elif event in file_access.EVENTS and not file_access.is_own_access.get():
        for path, use in file_access.uses_of(event, arguments, tuple(_ACTIVE)).items():
            _ACTIVE[path].file().check(use)


def _check_local_database(database: object) -> None:
    """Refuse SQLite's own open of a redirected path, and watch any other writable file."""
    path, parameters = _file_of(database, is_uri=True)
    if path in _ACTIVE:
        raise NotSupportedError(
            f"{path} is redirected to a cluster, but this call would open the local file",
            hint="Open it with sqlite3.connect(), and pass a subclass as its factory.",
        )
    if path and parameters.get("mode") != "ro":
        _OTHER_FILES.watch(path)
