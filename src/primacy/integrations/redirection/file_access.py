"""Recognizes the audit events with which a program treats a redirected path as a file."""

# ruff: noqa: PTH110, PTH112, PTH114, PTH118, PTH119 - pathlib is slow to import.

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal

Use = Literal["read", "overwritten", "deleted", "moved"]

EVENTS = frozenset({"open", "os.link", "os.truncate", "os.remove", "os.rename", "shutil.rmtree"})

is_own_access = ContextVar("primacy_own_access", default=False)


@contextmanager
def own_access() -> Iterator[None]:
    """Within the block, files are used by primacy and not by the program."""
    previous = is_own_access.set(True)
    try:
        yield
    finally:
        is_own_access.reset(previous)


def uses_of(event: str, arguments: tuple[Any, ...], paths: Collection[str]) -> dict[str, Use]:
    """What one of `EVENTS` is about to do to any of these real paths."""
    match event, arguments:
        case "open", (name, _, flags) if flags & os.O_TRUNC:
            return dict.fromkeys(opened(name, paths), "overwritten")
        case "open", (name, _, flags) if not flags & (os.O_CREAT | os.O_WRONLY):
            return dict.fromkeys(opened(name, paths), "read")  # Touching the file is harmless.
        case "os.truncate", (name, _):
            return dict.fromkeys(opened(name, paths), "overwritten")
        case "os.link", (name, *_):
            return dict.fromkeys(opened(name, paths), "read")
        case "os.remove" | "shutil.rmtree", (name, directory_fd):
            return dict.fromkeys(_at_or_below(name, directory_fd, paths), "deleted")
        case "os.rename", (source, target, source_fd, target_fd):
            uses: dict[str, Use] = dict.fromkeys(_at_or_below(source, source_fd, paths), "moved")
            for path in _at_or_below(target, target_fd, paths):
                uses[path] = "overwritten"
            return uses
        case _:
            return {}


def opened(name: Any, paths: Collection[str]) -> list[str]:
    """Return a list with the one of `paths` to which a file name leads, or an empty list.

    `name` may be a file descriptor. Resolving is slow, so it is done only for a link or a name that
    ends like one of the paths.
    """
    if isinstance(name, int):
        return []
    text = os.fsdecode(name)
    ending = os.sep + os.path.basename(text)
    if not (any(path.endswith(ending) for path in paths) or os.path.islink(text)):
        return []
    path = os.path.realpath(text)
    return [path] if path in paths else []


def _at_or_below(name: Any, directory_fd: int | None, paths: Collection[str]) -> list[str]:
    """Return the `paths` that deleting or renaming a file or directory would affect.

    A symbolic link affects none, since the file to which it leads stays.
    """
    text = os.fsdecode(name)
    if not text:
        return []
    if directory_fd is not None and directory_fd >= 0:
        text = os.path.join(f"/proc/self/fd/{directory_fd}", text)
    if os.path.islink(text):
        return []
    if not os.path.isdir(text):
        return opened(text, paths)
    directory = os.path.join(os.path.realpath(text), "")
    return [path for path in paths if path.startswith(directory) and os.path.exists(path)]
