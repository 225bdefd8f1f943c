"""Keeps a long-running process from importing a lazy module at the wrong time.

After a change of user, the files may be unreadable. After an upgrade in place, they belong to
another release. A process therefore either resolves its lazy imports when it starts, or has the
rarely needed ones refused once its files have been replaced.
"""

import encodings.idna  # noqa: F401 - `socket` would import it on first use.
import glob  # noqa: F401 - `pathlib` would import it on first use.
import sys
from contextlib import suppress
from types import LazyImportType

from primacy.errors import Unavailable
from primacy.runtime.release import RELEASE, installed_release


def resolve_lazy_imports() -> None:
    """Import all that primacy's loaded modules could import later, except for missing extras."""
    done: set[str] = set()
    while names := {name for name in sys.modules if name.startswith("primacy.")} - done:
        for module in (sys.modules[name] for name in names):
            for name, value in vars(module).copy().items():
                if isinstance(value, LazyImportType):
                    with suppress(ImportError):
                        getattr(module, name)
        done |= names


class _ReleaseCheck:
    """A finder for `sys.meta_path` that finds nothing itself."""

    def find_spec(self, name: str, *_: object) -> None:
        if name.startswith("primacy.") and (installed := installed_release()) != RELEASE:
            raise Unavailable(
                f"this process runs primacy {RELEASE}, and cannot load {name} from"
                f" {installed or 'a removed installation'}",
                hint="Finish the upgrade, as docs/manual/upgrading.md describes.",
            )


def refuse_other_releases() -> None:
    """From now on, importing a module of primacy raises `Unavailable` after an upgrade in place."""
    sys.meta_path.insert(0, _ReleaseCheck())
