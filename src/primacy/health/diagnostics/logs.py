"""Finds and reads the logs in a node's state directory, for `primacy logs`."""

from pathlib import Path

from primacy.config import Config
from primacy.errors import NotFound, Rejected
from primacy.health.diagnostics.report import known_secrets
from primacy.node.adapter import adapter_for
from primacy.node.event_log import LOG_NAME
from primacy.runtime.log_tail import read_after, read_last
from primacy.security.redaction import Redactor
from primacy.web.logs import LogsAnswer, LogsQuery

ERROR_LOG = "server.log"
"""The log of a server that does not write it to its standard error."""


def log_path(config: Config, node: str, process: str) -> Path:
    has_error_log = ERROR_LOG in adapter_for(config).log_files
    names = {
        "agent": LOG_NAME,
        "database": ERROR_LOG if has_error_log else "guard/server.out",
        "guard": "guard/guard.log",
    }
    if process not in names:
        raise Rejected(
            f"there is no log named {process[:20]!r}", hint=f"Choose one of: {', '.join(names)}."
        )
    if process != "agent" and not config.node(node).database:
        raise NotFound(f"{node} runs no database", hint="It has only the log of its agent.")
    return config.state_dir(node) / names[process]


def read_log(config: Config, node: str, query: LogsQuery) -> LogsAnswer:
    """Read a log on this host, without the cluster's own secrets. Statements and rows remain.

    `query.after` is the cursor of an earlier answer, from which reading continues.
    """
    process = query.process or "agent"
    path = log_path(config, node, process)
    excerpt = read_after(path, query.after) if query.after else read_last(path, query.lines)
    redactor = Redactor(known_secrets(config) if excerpt.lines else ())
    lines = [redactor.text(line) for line in excerpt.lines]
    return LogsAnswer(node=node, process=process, lines=lines, cursor=excerpt.cursor)
