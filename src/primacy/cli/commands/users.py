"""Validate user names and passwords, and make the lines of the SQLite engine's users file."""

import os
import re

from primacy.errors import Rejected
from primacy.sqlwire.scram import SALT_BYTES, Verifier, verifier_of

NAME_BYTES_MAX = 256
FILE_NAME = re.compile(r"[A-Za-z0-9_-]{1,32}")
FILE_NAME_RULE = "up to 32 letters, digits, hyphens and underscores, because it names a file, too"


def checked_user(name: str) -> str:
    is_word = name.isprintable() and not any(each.isspace() or each == "#" for each in name)
    if not is_word or not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise Rejected(
            f"{name!r} is not a valid user name",
            hint=f"Use no spaces and no #, and at most {NAME_BYTES_MAX} bytes.",
        )
    return name


def checked_file_name(name: str) -> str:
    if not FILE_NAME.fullmatch(name):
        raise Rejected(f"{name!r} is not a valid user name", hint=f"Use {FILE_NAME_RULE}.")
    return name


def new_verifier(password: str) -> Verifier:
    """Hash a password with a new random salt."""
    if not password:
        raise Rejected("the password is empty", hint="Choose one that is hard to guess.")
    return verifier_of(password, salt=os.urandom(SALT_BYTES))


def user_line(name: str, password: str) -> str:
    return f"{checked_user(name)} {new_verifier(password)}"
