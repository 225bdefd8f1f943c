"""Applies the redirections that the environment lists, when a Python process starts.

A *redirection* makes `sqlite3.connect` for a path open a cluster, and leaves a text file, the
*placeholder*, at that path. This module also runs in interpreters that lack primacy. There it only
replaces SQLite's error about that file with one that names the cause.
"""

import os
import sys

_EVENTS = ("sqlite3.connect", "open", "os.remove", "os.rename")
_PATHS: set[str] = set()


def _redirect() -> None:
    try:
        from primacy.integrations.redirection import redirect_from_environment

        redirect_from_environment()
    except ImportError, SyntaxError:
        import json

        redirections = json.loads(os.environ.get("PRIMACY_REDIRECTIONS", "[]"))  # noqa: TID251 - as in `redirection`.
        _PATHS.update(each["path"] for each in redirections)
        sys.addaudithook(_explain_placeholder)


def _explain_placeholder(event: str, arguments: tuple[object, ...]) -> None:
    """An audit hook that refuses any use of a redirected path, with an explanation."""
    # The second argument of that event is the directory's descriptor, or -1 for none.
    is_relative_to_fd = event == "os.remove" and arguments[1] != -1
    if event in _EVENTS and isinstance(arguments[0], (str, os.PathLike)) and not is_relative_to_fd:
        path = os.path.realpath(arguments[0])
        if path in _PATHS:
            import sqlite3

            raise sqlite3.OperationalError(
                f"{path} is redirected to a cluster, but {sys.executable} cannot import primacy."
                " Install primacy for that Python."
            )


def _run_hidden_module() -> None:
    """Run the `sitecustomize` of the system or the application, which this one precedes."""
    from importlib.machinery import PathFinder
    from importlib.util import module_from_spec

    own = os.path.dirname(__file__)  # noqa: PTH120 - pathlib is slow to import.
    others = [each for each in sys.path if not each.endswith(("integrations/startup", own))]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    _redirect()
    _run_hidden_module()
