"""The program that finds out whether a running node could start again. Its agent runs it.

    python -m primacy.daemon.start_check CONFIG NODE

It loads what a new agent would load, and prints a JSON list of problems. If the Python environment
is broken, it fails as that agent would.
"""

import importlib
import json
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path

from primacy.config import Config, ConfigRejected, Problem, load
from primacy.errors import PrimacyError
from primacy.node.adapter import adapter_for
from primacy.node.programs import DOES_NOT_RUN
from primacy.security.inspection import tls_problems

MODULES = ("primacy.cli.commands.processes", "primacy.daemon.agent", "primacy.daemon.router")


def problems(path: Path, node: str) -> list[str]:
    for name in MODULES:
        importlib.import_module(name)
    try:
        if not path.exists():
            return [f"{path} is missing"]
        config = load(path)
        if node not in config.members:
            return [f"{path} does not name this node"]
        return list(map(str, _host_problems(config, node)))
    except ConfigRejected as error:
        return [f"{path}: {each}" for each in error.problems]
    except (PrimacyError, OSError) as error:
        return [str(error)]


def _host_problems(config: Config, node: str) -> Iterator[Problem]:
    """Repeat the checks of a start, except for the ports and the data, which are in use."""
    # These calls raise if a file is missing or invalid.
    config.secret()
    if config.api.enabled:
        config.api_token()
    yield from tls_problems(config, node)
    if node in config.data_nodes:
        importlib.import_module(config.engine.driver)
        adapter = adapter_for(config)
        yield from adapter.program_problems(config)
        # A version that is too old for a new node still starts an existing one.
        yield from (each for each in adapter.version_problems(config) if DOES_NOT_RUN in each.rule)


def main() -> None:
    with redirect_stdout(sys.stderr):  # The user's SQL functions may print.
        answer = problems(Path(sys.argv[1]), sys.argv[2])
    sys.stdout.write(json.dumps(answer))


if __name__ == "__main__":
    main()
