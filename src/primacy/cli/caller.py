"""Name the person and the command line for the cluster's history."""

import os
import re
import socket
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
lazy import pwd

lazy from primacy.cluster.control.audit import acting

UNATTENDED = ("run", "router", "demo", "sim", "sql", "exec")
"""Commands that do not change cluster state on an operator's behalf."""


def as_caller(arguments: Sequence[str]) -> AbstractContextManager[None]:
    """Attribute changes to the current user. Credentials in URLs and `kv` values are left out."""
    if not arguments or arguments[0] in (*UNATTENDED, "-h", "--help", "--version"):
        return nullcontext()
    line = " ".join(arguments[:3] if arguments[0] == "kv" else arguments)
    # Remove a URL's login, and then its query and the options that are secret or irrelevant.
    line = re.sub(r"://.*@", "://", line)
    line = re.sub(r"\?\S+| (--config|-c|--password|--token)[ =]\S+| --json", "", line)
    return acting(f"{_login_name()}@{socket.gethostname()}", line)


def _login_name() -> str:
    """The user who logged in, which `sudo` does not change; otherwise the current user."""
    with suppress(OSError, KeyError, ValueError):
        return pwd.getpwuid(int(Path("/proc/self/loginuid").read_text())).pw_name
    with suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_name
    return f"uid {os.getuid()}"
