"""Prepares the paths that `primacy exec` or `primacy.redirect` is about to redirect."""

import os
from dataclasses import replace
from pathlib import Path

from primacy.driver.exceptions import InterfaceError
from primacy.driver.target import target_of
from primacy.errors import PrimacyError
from primacy.integrations.redirection import cluster_file, placeholder

ASK_CLUSTER_S = 5.0


def prepare(urls: dict[Path, str], *, needs_directories: bool) -> None:
    """Write the placeholder of each cluster that may have data, and remove the others.

    An empty cluster then looks like a missing file, so that the program's installer can run.
    Without `needs_directories`, a path at which no file can be created is left as it is.

    Raises `InterfaceError` for a file that has data. The program would stop seeing that data, and
    a process without the redirection would write to it.
    """
    for path in urls:
        if (local := placeholder.local_data(path)) is not None:
            raise InterfaceError(
                f"{local} exists, so the file cannot be redirected",
                hint=placeholder.MOVE_AWAY,
            )
    paths = [path for path in urls if needs_directories or os.access(path.parent, os.W_OK)]
    existing = [path for path in paths if _may_have_data(urls[path])]
    for path in existing:
        if not path.parent.is_dir():
            raise InterfaceError(f"the directory of {path} does not exist", hint="Create it first.")
    for path in paths:
        if path in existing:
            placeholder.write(path)
        else:
            placeholder.remove(path)


def _may_have_data(url: str) -> bool:
    """Whether the cluster has data, or cannot be asked and so must not be taken for a new one."""
    target = replace(target_of(url), connect_timeout_s=ASK_CLUSTER_S, timeout_s=ASK_CLUSTER_S)
    try:
        return not cluster_file.is_empty(target)
    except PrimacyError:
        return True
