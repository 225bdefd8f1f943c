"""Read and validate the files that hold the cluster secret and the API token."""

import stat
from collections.abc import Iterator
from pathlib import Path

from primacy.config.problems import Problem
from primacy.errors import Rejected
from primacy.textfile import read_text

SECRET_BYTES = 32

TOKEN_CHARACTERS_MIN = 16
TOKEN_CHARACTERS_MAX = 512
"""A shorter token could be guessed, and a longer one might not fit in the request headers."""


def unread(error: Exception, hint: str) -> str:
    """Explain why a secret file could not be read.

    `hint` says how to create the file. It is omitted after a permission error, because a new secret
    would lock this host out.
    """
    match error.__cause__ or error:
        case PermissionError():
            return "only its owner may read it. Run this as that user, for example with sudo"
        case OSError() as cause:
            return f"{cause.strerror}. {hint}"
        case Rejected():
            return str(error)
        case _:
            return f"not text. {hint}"


def secret_problems(path: Path) -> Iterator[Problem]:
    key = "cluster.secret_file"
    shown = repr(str(path))
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        content = read_text(path)
    except (OSError, ValueError, Rejected) as error:
        hint = "`primacy init` makes it; copy it to every host"
        yield Problem(key, shown, unread(error, hint))
        return
    if mode & 0o077:
        yield Problem(key, shown, f"others may read it (mode {mode:04o}). Run: chmod 600 {path}")
    digits = content.strip()
    if len(digits) != 2 * SECRET_BYTES or not set(digits) <= set("0123456789abcdef"):
        yield Problem(key, shown, f"must hold {SECRET_BYTES} bytes as lower-case hex digits")


def token_in(path: Path) -> str:
    """Read a token that `token_problems` has already validated."""
    return read_text(path).strip()


def token_problems(path: Path, key: str) -> Iterator[Problem]:
    shown = repr(str(path))
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        token = read_text(path).strip()
    except (OSError, ValueError, Rejected) as error:
        make = f"(umask 077; openssl rand -hex 32 > {path})"
        hint = f"Copy it to every host, or make one: {make}"
        if key.startswith("--"):  # The file was named on a command line.
            hint = "Use the cluster's api.token_file, or a file from `primacy token add --output`"
        yield Problem(key, shown, unread(error, hint))
        return
    if mode & 0o077:
        yield Problem(key, shown, f"others may read it (mode {mode:04o}). Run: chmod 600 {path}")
    if rule := token_rule(token):
        yield Problem(key, shown, rule)


def token_rule(token: str) -> str:
    """Return the rule that a token breaks, or an empty string."""
    is_plain = token.isascii() and token.isprintable() and " " not in token
    if is_plain and TOKEN_CHARACTERS_MIN <= len(token) <= TOKEN_CHARACTERS_MAX:
        return ""
    return f"must be {TOKEN_CHARACTERS_MIN} to {TOKEN_CHARACTERS_MAX} characters without spaces"
