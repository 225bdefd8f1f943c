"""Remove secrets from text before it leaves the host.

This removes known secrets and the values of keys, options and SQL clauses that name one, such as
`password = ...` or `IDENTIFIED BY '...'`. It cannot recognize an unknown secret in free text.
"""

import re
from collections.abc import Iterable

REMOVED = "[removed]"

SECRET_MIN = 6
"""Shorter secrets are ignored, because removing them would also remove ordinary words."""

_WORDS = "passw(?:or)?d|passphrase|secret|token|api_?key|private_?key"
# A name that contains one of these words, such as `db.password_hash`.
_NAMES = rf"[\w.-]*(?:{_WORDS})[\w.-]*"
# A string in double or in single quotes, with escaped or doubled quotes inside.
_DOUBLE, _SINGLE = r'"(?:[^"\\\n]|\\.|"")*"', r"'(?:[^'\\\n]|\\.|'')*'"
_QUOTED = re.compile(r'(?<==)"((?:[^"\\\n]|\\.)*)"')
_VALUE = rf"""(?:{_DOUBLE}|{_SINGLE}|[^\s,;}}\]]+)"""
# password = VALUE, or "api_key": VALUE
_KEYED = re.compile(rf"(?i)(\b{_NAMES}[\"']?\s*[=:]\s*)(?!\s*$){_VALUE}")
# --password VALUE, also as two items of a list, but not --password-file PATH
_ARGUMENT = re.compile(
    rf"""(?i)((?<![\w-])--?(?!{_NAMES}[_-]file\b){_NAMES}(?:["']\s*,\s*|\s+))(?!-)({_VALUE})"""
)
# Bearer TOKEN, or Authorization: SCHEME TOKEN
_SCHEME = re.compile(r"""(?i)\b(Bearer\s+|Authorization:\s*\w+\s+)[\w.~+/=-]{6,}""")
# IDENTIFIED BY 'x', PASSWORD('x'), or IDENTIFIED VIA plugin USING 'x'
_SQL = re.compile(
    r"(?i)\b(IDENTIFIED\s+BY(?:\s+PASSWORD)?\s+|PASSWORD\s*\(\s*"
    rf"|IDENTIFIED\s+(?:VIA|WITH)\s+\w+\s+(?:USING|AS|BY)\s+)({_SINGLE}|{_DOUBLE})"
)
# A whole line of an option file: password = VALUE
_OPTION = re.compile(rf"(?i)\s*({_NAMES})\s*=\s*(.+)$")
# scheme://user:PASSWORD@
_URL = re.compile(r"(?i)\b([a-z][a-z0-9+.-]*://[^\s/:@]+:)[^\s/@]+(@)")

_HARMLESS = re.compile(
    rf"""(?ix)
    [^=:]*[_.-](?:file|path|encryption|policy) ["']? \s* [=:] .*
    | [^=:]* [=:] \s* ["']? (?:true|false|on|off|0|1) ["']?
    | (?![^=:]*(?:{_WORDS}) ["']? \s* [=:]) [^=:]* [=:] \s* ["']? \d{{1,5}} ["']?"""
)
"""Matches settings that are only about secrets: `secret_file`, `password_encryption`, a switch
such as `mysql_native_password = ON`, and a limit such as `password_history = 5`."""


class Redactor:
    """Replaces secrets, longest first so that one containing another is fully removed."""

    def __init__(self, secrets: Iterable[str]) -> None:
        long_enough = {each for each in secrets if len(each) >= SECRET_MIN}
        ordered = sorted(long_enough, key=lambda each: (-len(each), each))
        self._known_secrets = re.compile("|".join(map(re.escape, ordered))) if ordered else None

    def text(self, given: str) -> str:
        """Return the text without known secrets, and without values that look like secrets."""
        return self._plain(_QUOTED.sub(self._unescaped, given) if "\\" in given else given)

    def _unescaped(self, quoted: re.Match[str]) -> str:
        """Clean a log's quoted value, in which escaped quotes would hide a secret's usual form."""
        value = re.sub(r'\\(["\\])', r"\1", quoted[1])
        if (cleaned := self._plain(value)) == value:
            return quoted[0]
        return '"' + re.sub(r'(["\\])', r"\\\1", cleaned) + '"'

    def _plain(self, given: str) -> str:
        cleaned = self._known_secrets.sub(REMOVED, given) if self._known_secrets else given
        cleaned = _KEYED.sub(_without_value, cleaned)
        cleaned = _ARGUMENT.sub(lambda match: f'{match[1]}"{REMOVED}"', cleaned)
        cleaned = _SCHEME.sub(lambda match: match[1] + REMOVED, cleaned)
        cleaned = _SQL.sub(lambda match: match[1] + REMOVED, cleaned)
        cleaned = _URL.sub(lambda match: match[1] + REMOVED + match[2], cleaned)
        return self._known_secrets.sub(REMOVED, cleaned) if self._known_secrets else cleaned


def shown_setting(name: str, value: str) -> str:
    """Return `name = 'value'`, without any of the value if a part of it looks like a secret."""
    text = f"{name} = {value!r}"
    return text if Redactor(()).text(text) == text else f"{name} = {REMOVED}"


def secret_lines(text: str) -> list[str]:
    """Name each line of a configuration file that seems to hold a secret, by number and key."""
    redactor, lines = Redactor(()), []
    for number, line in enumerate(text.split("\n"), 1):
        if redactor.text(line) != line:
            key = re.match(r"""\s*["']?([\w.-]+)["']?\s*=""", line)
            lines.append(f"line {number}" + (f" ({key[1]})" if key else ""))
    if not lines and redactor.text(text) != text:
        lines.append("a value that spans several lines")
    return lines


def secrets_in(file: str) -> list[str]:
    """Return the secrets in a file's text: its only line, or the values of secret options."""
    lines = [line.strip() for line in file.strip().splitlines()]
    if len(lines) == 1 and "=" not in lines[0]:
        return lines
    return [match[2].strip("\"' ") for line in lines if (match := _OPTION.match(line))]


def _without_value(match: re.Match[str]) -> str:
    """Replace the value of a match of `_KEYED`, unless the setting is a harmless one."""
    return match[0] if _HARMLESS.fullmatch(match[0]) else f'{match[1]}"{REMOVED}"'
