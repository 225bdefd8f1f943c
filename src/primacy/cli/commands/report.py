"""`primacy report`: collect diagnostics in an archive, with secrets removed."""

from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.clock import SystemClock
from primacy.cluster.control.display import when
from primacy.config import path_of
from primacy.health.diagnostics.report import (
    Entry,
    cluster_entries,
    host_entries,
    known_secrets,
    write_archive,
)
from primacy.node.event_log import LOG_NAME
from primacy.security.redaction import Redactor


def report(
    *,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Archive to write. The default name has a timestamp."),
    ] = None,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Collect status, configuration and logs in a .tar.gz archive, with secrets removed.

    Run it on the affected host, because only local logs are included.
    """
    found = current_config(config)
    stamp = when(SystemClock().wall_s()).replace(" ", "T").replace(":", "")
    target = output or Path(f"primacy-report-{found.cluster.name}-{stamp}Z.tar.gz")
    entries = [*run_to_end(cluster_entries(found)), *host_entries(found, path_of(config))]
    size = write_archive(target, entries, Redactor(known_secrets(found)))
    if lacking := [each for each in found.members if not _has_log(each, entries)]:
        complain(f"note: no log of {', '.join(lacking)} is on this host. Run this on theirs too.")
    if is_json:
        echo_json({"path": str(target), "bytes": size, "files": [each.name for each in entries]})
    else:
        echo(f"{target}: {len(entries)} files, {size} bytes. Look through it before you send it.")


def _has_log(node: str, entries: list[Entry]) -> bool:
    return any(each.name.startswith(f"{node}/{LOG_NAME}") for each in entries)
