"""How an application connects to a local cluster. The registry names each engine's module."""

import importlib
import re
import secrets
from collections.abc import Callable, Mapping
from typing import Protocol, cast

from primacy.config import Config
from primacy.config.engines import engine_named
from primacy.errors import Unavailable
from primacy.runtime.files import replace_file, sync_file

USER = "app"
USER_FILE = "app.user"
DATABASE = "app"


class LocalEngine(Protocol):
    """The contents of an engine's module. Import the database driver inside the functions."""

    SETTINGS: Mapping[str, object]
    """Configuration defaults for servers that share one machine."""

    def url(self, config: Config, *, is_read: bool) -> str:
        """Return the engine's usual URL, with credentials, for writes or for reads."""

    def prepare(self, config: Config, primary: str) -> None:
        """Create the application's user and database if missing, and check that `url` works.

        Raises `Unavailable` to be called again.
        """


def local_engine(name: str) -> LocalEngine:
    """Return the module for an engine, or raise `Rejected` if there is no such engine."""
    return cast("LocalEngine", importlib.import_module(engine_named(name).local))


def prepare_login(config: Config, primary: str) -> None:
    """Call the engine's `prepare`, and say where a refused password came from."""
    try:
        local_engine(config.cluster.engine).prepare(config, primary)
    except Unavailable as error:
        if not re.search("password authentication failed|Access denied", error.what):
            raise
        path = config.directory / f"{USER}.password"
        what = f"{path} must have the password of {user(config)}: {error.what}"
        raise Unavailable(what, hint=error.hint) from error


def user(config: Config) -> str:
    """Return the application user's name, which `USER_FILE` overrides in an adopted database."""
    path = config.directory / USER_FILE
    return path.read_text().strip() if path.exists() else USER


def reset_imported_password(config: Config, reset: Callable[[], object]) -> None:
    """Call `reset` once in an imported database, whose application user may already exist."""
    marker = config.directory / f"{USER}.password-set"
    if config.cluster.seed and not marker.exists():
        reset()
        marker.touch()
        sync_file(marker)


def password(config: Config) -> str:
    """Return the application user's password, generating it on first use."""
    path = config.directory / f"{USER}.password"
    if not path.exists():
        replace_file(path, [f"{secrets.token_hex(12)}\n".encode()])
    return path.read_text().strip()


def share_password(source: Config, target: Config) -> None:
    """Give a cluster that has not started yet the application password of another."""
    replace_file(target.directory / f"{USER}.password", [f"{password(source)}\n".encode()])
