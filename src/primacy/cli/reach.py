"""Lets the commands in a deployed cluster's directory fall back on SSH."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from primacy.cli.systems import LINUX_COMMANDS
lazy from primacy.cli.format import complain
lazy from primacy.config import Config
lazy from primacy.config.loader import LOGINS_NAME
lazy from primacy.deploy.tunnels import Tunnels

WITHOUT_TUNNELS = (*LINUX_COMMANDS, "deploy", "certs init", "certs issue", "config fetch")
"""These commands run a node, use SSH in their own way, or need no node."""

_TUNNELS: ContextVar[dict[Path, Tunnels] | None] = ContextVar("tunnels", default=None)
"""By the directory of their cluster. None while no tunnel may be opened."""


@contextmanager
def allowing_tunnels(arguments: Sequence[str]) -> Iterator[None]:
    """Enable `reach` for one command line, and close its tunnels afterwards."""
    is_excluded = any(" ".join(arguments[:count]) in WITHOUT_TUNNELS for count in (1, 2))
    by_directory: dict[Path, Tunnels] = {}
    token = _TUNNELS.set(None if is_excluded else by_directory)
    try:
        yield
    finally:
        _TUNNELS.reset(token)
        for tunnels in by_directory.values():
            tunnels.close()


def reach(config: Config) -> None:
    """Open tunnels to the nodes if they were deployed from here and none answers directly."""
    tunnels = _TUNNELS.get()
    if tunnels is not None and (config.directory / LOGINS_NAME).exists() and shutil.which("ssh"):
        tunnels.setdefault(config.directory, Tunnels(complain)).cover(config)
