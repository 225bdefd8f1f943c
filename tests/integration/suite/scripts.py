"""Finds the files of MariaDB's test suite, and copies them without what reaches beyond SQL.

The files are other people's programs. A copy starts no program, changes no file, and connects only
to the socket that it is given. `play.py` also runs it in a sandbox, for what these patterns miss.
"""

import re
from pathlib import Path

NAMES = Path(__file__).with_name("files.txt").read_text().split()

EMPTIED = frozenset(
    {
        "count_sessions",
        "have_innodb",
        "have_log_bin",
        "have_partition",
        "no_valgrind_without_big",
        "not_embedded",
        "wait_all_purged",
        "wait_condition",
        "wait_until_count_sessions",
        "wait_until_disconnected",
    }
)
"""These includes check what every cluster has, or poll for what an ordinary account cannot see."""

_START = rb"(?:^|(?<=[;{}]))[ \t]*"
_WITH_TEXT = re.compile(
    _START + rb"(?:--[ \t]*)?(?:perl|(?:write|append)_file[ \t]+[^\s;]+)"
    rb"(?:[ \t]+(\w+))?[ \t]*;?[ \t\r]*\n.*?(?:^[ \t]*(?(1)\1|EOF)[ \t\r]*$|\Z)",
    re.I | re.M | re.S,
)
_OUTSIDE = (
    rb"(?:exec|execw|exec_in_background|system(?![ \t]+versioning)|perl|chmod|mkdir|rmdir"
    rb"|(?:append|cat|copy|move|remove|write)_file|(?:diff|list|remove)_files\w*|file_exists"
    rb"|write_line|shutdown_server|send_shutdown|change_user|require|replace_result)(?=[\s;])"
)
"""The last two concern only the output, which is not compared, and can end a file early."""
_COMMAND = re.compile(
    _START + rb"(?:--[ \t]*" + _OUTSIDE + rb"[^\n]*|" + _OUTSIDE + rb"[^;]*;)", re.I | re.M
)
_CONNECT = re.compile(
    b"(" + _START + rb"(?:--[ \t]*)?connect)(?:[ \t]*\(|[ \t]+)([^\n;()]*,[^\n;()]*)\)?",
    re.I | re.M,
)
_SOURCE = re.compile(rb"\bsource\s+([\w./-]+)", re.I)
_ACCOUNTS = re.compile(rb"\bcreate\s+(?:or\s+replace\s+)?(?:user|role)\b", re.I)
_SERVER_WIDE = re.compile(
    rb"^[^#\n]*\b(?:(?:create|replace|drop)\s+(?:database|schema|user|role)|grant|xa)\s",
    re.I | re.M,
)


def _local_connection(found: re.Match[bytes]) -> bytes:
    """Keep the name, user, password and database, and drop the host, port, socket and options."""
    name, _, *login = found[2].split(b",")
    return found[1] + b" (" + b",".join([name, b"localhost", *login[:3]]) + b")"


def confined(script: bytes) -> bytes:
    script = _COMMAND.sub(b"", _WITH_TEXT.sub(b"", script))
    return _CONNECT.sub(_local_connection, script)


class Script:
    """One file, such as `main.view`, with everything that it includes, all of it confined."""

    def __init__(self, suite: Path, name: str) -> None:
        group, _, stem = name.rpartition(".")
        self.name, self.suite = name, suite.resolve()
        self.home = Path("main") if group == "main" else Path("suite", group)
        places = [each / f"{stem}.test" for each in (self.home / "t", self.home)]
        self.path = next((each for each in places if (suite / each).exists()), None)
        """None if this version of the suite has no such file."""
        self.texts: dict[Path, bytes] = {}
        if self.path:
            self._read(self.path)
        self.makes_accounts = any(map(_ACCOUNTS.search, self.texts.values()))
        self.stays_in_one_database = not any(map(_SERVER_WIDE.search, self.texts.values()))

    def _read(self, relative: Path) -> None:
        is_emptied = relative.suffix == ".inc" and relative.stem in EMPTIED
        text = b"--echo\n" if is_emptied else confined((self.suite / relative).read_bytes())
        self.texts[relative] = text
        for included in _SOURCE.findall(text):
            for folder in (relative.parent, self.home, Path()):
                path = (self.suite / folder / included.decode()).resolve()
                is_inside = path.is_file() and path.is_relative_to(self.suite)
                if is_inside and path.relative_to(self.suite) not in self.texts:
                    self._read(path.relative_to(self.suite))

    def write(self, folder: Path) -> None:
        for relative, text in self.texts.items():
            (folder / relative).parent.mkdir(parents=True, exist_ok=True)
            (folder / relative).write_bytes(text)
