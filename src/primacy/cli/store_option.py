"""The `--store` option, with which a command uses a store without a configuration file."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.options import loaded
from primacy.coordination.connect import open_locks, open_store
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import LockBackend
from primacy.coordination.store_locks import Kind
from primacy.errors import Rejected
from primacy.node.store.access import store_of, store_url

StoreOption = Annotated[
    str | None,
    typer.Option(
        "--store",
        metavar="URL",
        help="Store to use, such as etcd://10.0.0.1:2379. Defaults to the configured cluster's.",
    ),
]

OpeningStore = AbstractAsyncContextManager[DeclaredStore]
OpeningLocks = AbstractAsyncContextManager[LockBackend]


def chosen_store(url: str | None, config: Path | None) -> OpeningStore:
    """Return a context manager for the store named by `--store` or by the configuration."""
    _check_choice(url, config)
    return store_of(loaded(config)) if url is None else open_store(url)


def chosen_locks(url: str | None, config: Path | None, kind: Kind) -> OpeningLocks:
    """Return a context manager for the locks or elections of that store."""
    _check_choice(url, config)
    return open_locks(store_url(loaded(config)) if url is None else url, kind)


def _check_choice(url: str | None, config: Path | None) -> None:
    if url is not None and config is not None:
        raise Rejected("--store and --config were both given", hint="Use one of them.")
