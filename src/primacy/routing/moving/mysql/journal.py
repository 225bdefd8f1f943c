"""Knows a MySQL session's state from its requests alone, for use after a crash. No I/O.

Asking an idle session's server would change `ROW_COUNT()` and the like, and release its locks. So
the router keeps the plain SET and USE statements, and gives up at any statement that is not known
to leave the session as it was. `stored_code.py` covers the code that statements run implicitly.
"""

from collections.abc import Hashable

import regex

from primacy.routing.moving.mysql import sql_text
from primacy.routing.moving.mysql.packets import Command

ENTRIES_MAX = 100
ENTRY_BYTES_MAX = 4096

_FLAGS = regex.DOTALL | regex.IGNORECASE
_HARMLESS = frozenset(
    b"select insert update delete replace with values table do load begin start commit rollback"
    b" savepoint release show explain describe desc create alter drop truncate rename analyze"
    b" optimize grant revoke kill unlock".split()
)
_ONLY_VARIABLES = _HARMLESS | {b"set", b"use"}
_OBSTACLES = (b"get_lock", b"temporary", b"atomic")
_MARKERS = (b"@", *_OBSTACLES)
_EFFECT = regex.compile(
    rb":=|\binto\b(?:[^a-z`]|m!)*@|\bload\b.*@|get_lock|temporary|atomic", _FLAGS
)
_PARENTHESISED = regex.compile(rb"[\s(]*+(?:select\b|;?\s*+\Z)", _FLAGS)
_AMBIGUOUS_ESCAPE = regex.compile(rb"[\x80-\xff]\\")
"""In GBK and similar character sets, that is one character."""

_LITERAL = rb"""(?:'[ -&(-\[\]-~]*+'|"[ !#-\[\]-~]*+"|[-+]?\d[\d.]*+)"""
_DERIVED = (
    rb"(?P<value>%b|(?:concat|replace)\s*+\(\s*+(?&value)(?:\s*+,\s*+(?&value))*+\s*+\)"
    rb"|@@(?:session\.)?(?:sql_mode|session_track_system_variables)\b|\w++)" % _LITERAL
)
_ASSIGNMENT = (
    rb"(?:(?P<name>names|charset|character\s++set)\s++'?\w++'?(?:\s++collate\s++'?\w++'?)?"
    rb"|(?P<name>@\w++)\s*+:?=\s*+(?:%b|'[^'\\]*+'|null|true|false)"
    rb"|(?:(?:session|local)\s++|@@(?:session\.|local\.)?)?(?P<name>(?!password\b)\w++)\s*+:?=\s*+%b)"
    % (_LITERAL, _DERIVED)
)
_COMMENTS = rb"(?:\s|/\*(?!M?!)[^*]*+\*/)*+"
_PLAIN_SET = regex.compile(
    rb"%bset\s++(?:%b\s*+(?:,\s*+|%b;?\s*+\Z))++" % (_COMMENTS, _ASSIGNMENT, _COMMENTS), _FLAGS
)
_OTHER_ENTRY = regex.compile(
    rb"\s*+(?:use\s++(?:\w++|`[\w$ -]++`)|set\s++session\s++transaction\s[a-z\s,]++)[\s;]*+", _FLAGS
)
_NEXT_TRANSACTION = regex.compile(rb"\s*+set\s++transaction\s[a-z\s,]++[\s;]*+", _FLAGS)


class Journal:
    """The commands that lead from a session's last known state to its present one."""

    def __init__(self) -> None:
        self._entries: list[tuple[Hashable, bytes]] = []
        self._unconfirmed = 0
        self._has_gap = False
        self.has_only_variables = True
        """Whatever it lacks can be read from the server, and will not keep the session there."""

    @property
    def is_complete(self) -> bool:
        return not self._has_gap and not self._unconfirmed

    @property
    def commands(self) -> list[bytes]:
        """The payloads to send again, in this order."""
        return [payload for _, payload in self._entries]

    def on_unread_text(self) -> None:
        self.has_only_variables = False
        self.give_up()

    def give_up(self) -> None:
        self._has_gap = True
        self._entries.clear()

    def on_query(self, text: bytes, commands: list[bytes], *, has_escapes: bool) -> bool:
        """Take a statement as it is sent. Return whether `confirm` has to follow its success."""
        if not self._is_change(text, commands, has_escapes=has_escapes) or self._has_gap:
            return False
        if len(text) <= ENTRY_BYTES_MAX and (key := _key(text)) is not None:
            return self.add(key, bytes([Command.QUERY]) + text)
        if not _NEXT_TRANSACTION.fullmatch(text):
            self.give_up()
        return False

    def on_prepare(self, text: bytes, *, has_escapes: bool) -> None:
        if self._is_change(text, sql_text.commands(text), has_escapes=has_escapes):
            self.give_up()

    def _is_change(self, text: bytes, commands: list[bytes], *, has_escapes: bool) -> bool:
        if not self.has_only_variables:
            return True
        if _is_harmless(text, commands, has_escapes=has_escapes):
            return False
        lower = text.lower()
        if not _ONLY_VARIABLES.issuperset(commands) or any(each in lower for each in _OBSTACLES):
            self.has_only_variables = len(text) <= ENTRY_BYTES_MAX and _key(text) is not None
        return True

    def on_reset(self) -> None:
        """A reset keeps only the default database."""
        self._entries = [each for each in self._entries if _is_use(each[1])]
        self.add(Command.RESET_CONNECTION, bytes([Command.RESET_CONNECTION]))

    def add(self, key: Hashable, payload: bytes) -> bool:
        """Drop the entry that this one overrides, unless anything may have depended on it."""
        if self._has_gap:
            return False
        entries = self._entries
        for index, (other, old) in enumerate(entries):
            later = (payload, *(each for _, each in entries[index + 1 :]))
            is_needed = sql_text.SET_PARSING.search(old) and any(b"@" in each for each in later)
            if other == key and not is_needed and b"@@" not in payload.partition(b"=")[2]:
                del entries[index]
                break
        entries.append((key, payload))
        self._unconfirmed += 1
        if len(entries) > ENTRIES_MAX or len(payload) > ENTRY_BYTES_MAX + 1:
            self.give_up()
        return True

    def confirm(self) -> None:
        self._unconfirmed -= 1


def _is_harmless(text: bytes, commands: list[bytes], *, has_escapes: bool) -> bool:
    lower = text.lower()
    if _HARMLESS.issuperset(commands) and not any(each in lower for each in _MARKERS):
        return True
    if has_escapes and _AMBIGUOUS_ESCAPE.search(text):
        return False
    code = sql_text.without_data(text, has_escapes=has_escapes)
    first, *further = sql_text.commands(code)
    is_known = first in _HARMLESS or bool(_PARENTHESISED.match(code))
    return is_known and _HARMLESS.issuperset(further) and not _EFFECT.search(code)


def _key(text: bytes) -> Hashable:
    """Name what a statement sets, or return None if it cannot be repeated."""
    if _OTHER_ENTRY.fullmatch(text):
        return text
    if (found := _PLAIN_SET.fullmatch(text)) and not sql_text.SET_TRANSACTION.search(text):
        return frozenset(name.lower() for name in found.captures("name"))
    return None


def _is_use(payload: bytes) -> bool:
    return payload[0] == Command.INIT_DB or sql_text.commands(payload[1:])[0] == b"use"
