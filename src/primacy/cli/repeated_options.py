"""Refuses several values for an option that takes one, where they could be meant as a list.

The parser keeps the last value. That suits a setting such as `--timeout`, which a script may
override. With `--node a --node b`, it would skip half of the work and report success.
"""

import copy
from typing import Any

from primacy.errors import Rejected

SUBJECTS = frozenset(
    {
        *("--node", "--to", "--site", "--dr-site", "--app-router", "--gateway", "--process"),
        *("--table", "--column", "--key", "--range", "--at", "--bounds", "--prefix"),
        *("--host", "--listen", "--domain", "--http", "--fault", "--stop-command", "--new-user"),
        *("--notify-command", "--notify-webhook-file", "--notify-heartbeat-file"),
        *("init --user", "certs issue --user", "certs issue --admin"),
        *("init --backup", "up --backup", "adopt --backup"),
    }
)
"""The options that name what a command acts on or creates, in any command or in one."""


def refuse_lost_values(root: Any, words: list[str]) -> None:  # Any: typer's classes are private.
    """Check the words of a command line, beginning with the command's name."""
    command, depth = root, 0
    while depth < len(words) and words[depth] in getattr(command, "commands", ()):
        command = command.commands[words[depth]]
        depth += 1
    name = " ".join(words[:depth])

    # Parse with a copy of the command in which those options keep all their values.
    probe = copy.copy(command)
    probe.params = [copy.copy(each) for each in command.params]
    subjects = [each for each in probe.params if _names_one_subject(name, each)]
    if not subjects:
        return
    for option in subjects:
        option.multiple = True
    context = probe.context_class(probe, resilient_parsing=True)  # The real parser reports errors.
    values_by_option, _, _ = probe.make_parser(context).parse_args(words[depth:])
    for option in subjects:
        values = values_by_option.get(option.name)
        if isinstance(values, list) and len(set(values)) > 1:
            raise Rejected(
                f"{option.opts[0]} takes one value, but was given {len(values)}",
                hint="Give it once. To act on several, run the command for each.",
            )


def _names_one_subject(command: str, parameter: Any) -> bool:
    option = parameter.opts[0]
    is_listed = option in SUBJECTS or f"{command} {option}" in SUBJECTS
    return is_listed and not (parameter.multiple or parameter.is_flag)
