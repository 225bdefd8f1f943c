"""Finds the keys for which `primacy init` writes another value than the default."""

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from primacy.cli.init_file import InitOptions, checked, completed, rendered

ENGINE_TITLES = {
    "sqlite": "SQLite",
    "postgresql": "PostgreSQL",
    "mariadb": "MariaDB",
    "mysql": "MySQL",
}
CONDITIONS = {
    "": {},
    "except on loopback": {"nodes": tuple((f"n{n}", f"192.0.2.{n}") for n in (1, 2, 3))},
    "with `--backup`": {"backup": "/archive"},
    "with `--user`": {"user": "app"},
}
"""The options that make `init` write further keys."""
LOCAL_NODES = tuple((f"n{n}", f"127.0.0.{n}") for n in (1, 2, 3))
CHOSEN_BY_USER = ("cluster.name", "cluster.engine", "backup.url", "nodes.")
DIRECTORY = Path("/cluster")


@dataclass(frozen=True)
class Difference:
    key: str
    written: object
    default: object
    condition: str


def flattened(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def defaults(engine: str) -> dict[str, object]:
    """Return the values of a file that has only the required keys."""
    text = f'[cluster]\nname = "shop"\nengine = "{engine}"\n'
    text += "".join(f'[nodes.{name}]\nhost = "{host}"\n' for name, host in LOCAL_NODES)
    return dict(flattened(checked(text, DIRECTORY).model_dump(mode="json")))


def differences(engine: str) -> list[Difference]:
    """Return each differing key with the first condition under which `init` writes it."""
    plain = InitOptions(name="shop", engine=engine, nodes=LOCAL_NODES)
    default_values = defaults(engine)
    by_key: dict[str, Difference] = {}
    for condition, options in CONDITIONS.items():
        text = rendered(completed(replace(plain, **options), DIRECTORY))
        for key, written in flattened(tomllib.loads(text)):
            default = default_values.get(key)
            if written != default and not key.startswith(CHOSEN_BY_USER):
                by_key.setdefault(key, Difference(key, written, default, condition))
    return list(by_key.values())
