"""The file that names the first SQL user of a server engine, with the verifier of its password.

The user is added while a cluster's first data directory is built, before that is put in place. So
this happens exactly once, and nothing undoes what the owner later does to the user.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

from primacy.errors import Rejected
from primacy.textfile import read_text

FIRST_USER_FILE = "primacy.first-user"
# The name, a space and the verifier, as in `app SCRAM-SHA-256$4096:...`.
_LINE = re.compile(r"([\w-]{1,32}) ([\w$*./:+=-]{1,256})\n?", re.ASCII)


@dataclass(frozen=True, slots=True)
class FirstUser:
    """A user's name and password verifier.

    Neither can contain a quote or a backslash, so both are safe to put in SQL text.
    """

    name: str
    verifier: str = field(repr=False)

    @property
    def line(self) -> str:
        return f"{self.name} {self.verifier}\n"


def read_first_user(path: Path | None) -> FirstUser | None:
    """Return None if there is no such file. Raises `Rejected` if it is damaged."""
    if path is None or not path.exists():
        return None
    if not (line := _LINE.fullmatch(read_text(path))):
        raise Rejected(
            f"{path} does not consist of a user's name and a password verifier",
            hint="Copy the file that `primacy init` wrote, or delete it to start without a user.",
        )
    return FirstUser(*line.groups())
