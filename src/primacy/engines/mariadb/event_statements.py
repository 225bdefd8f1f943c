"""Follows CREATE EVENT and ALTER EVENT statements in a binary log.

A new primary uses this to learn which scheduled events were enabled (`event_states.py`). For
example, `ALTER EVENT shop.Purge DISABLE` sets `enabled["shop", "purge"]` to False.

Only an event's name and its ENABLE or DISABLE clause matter, so a statement is split into tokens
up to its body and is not parsed further. The server has already validated it.
"""

import re
from collections.abc import Iterator

from primacy.sqlwire import lexer

EventName = tuple[str, str]
"""The schema and the lower-case name: event names are case-insensitive."""

HEAD_BYTES_MAX = 1 << 16
_HEAD = re.compile(
    r"(CREATE|ALTER) (OR REPLACE )?(DEFINER = \S+ (@ \S+ (\. \S+ )*|\( \) )?)?EVENT "
)
"""Matches the tokens, joined by spaces, up to EVENT: `CREATE DEFINER = ? @ ? EVENT `, for
example."""


class EventStatements:
    """Updates `enabled` from logged statements."""

    def __init__(self, enabled: dict[EventName, bool]) -> None:
        self.enabled = enabled
        self._schema = ""

    def apply(self, text: bytes, schema: str) -> None:
        """Follow one DROP, CREATE or ALTER EVENT. `schema` is its session's default database."""
        statement, self._schema = text[:HEAD_BYTES_MAX].decode(errors="replace"), schema
        if "EVENT" not in statement.upper():
            return
        tokens = list(_tokens(statement))
        # Quoted names and strings become "?", so that they cannot be taken for keywords.
        words = [each.upper() if each[0] not in "`'\"" else "?" for each in tokens]
        if words[:2] == ["DROP", "EVENT"]:
            self.enabled.pop(self._name(tokens, 4 if words[2] == "IF" else 2)[0], None)
        head = _HEAD.match(" ".join(words))
        if head is None:
            return
        at = len(head[0].split())
        is_conditional = words[at] == "IF"
        # Skip the three words of IF NOT EXISTS.
        name, at = self._name(tokens, at + 3 if is_conditional else at)
        if is_conditional and name in self.enabled:
            return
        # A new event is enabled by default. An altered one keeps its state, which None leaves
        # unknown.
        state = True if words[0] == "CREATE" else self.enabled.pop(name, None)
        # DO begins the event's body, whose words do not count.
        if "DO" in words[at:]:
            del words[words.index("DO", at) :]
        if "RENAME" in words[at:]:
            name, at = self._name(tokens, words.index("RENAME", at) + 2)
        if {"ENABLE", "DISABLE"} & set(words[at:]):
            state = "ENABLE" in words[at:]
        if state is not None:
            self.enabled[name] = state

    def _name(self, tokens: list[str], at: int) -> tuple[EventName, int]:
        """Return the name that begins at `at`, and the index of the token after it."""
        if tokens[at + 1 : at + 2] == ["."]:
            return (_unquoted(tokens[at]), _unquoted(tokens[at + 2]).lower()), at + 3
        return (self._schema, _unquoted(tokens[at]).lower()), at + 1


def _tokens(statement: str) -> Iterator[str]:
    # The log has only the executable comments that its server ran, and MySQL's rules read them all.
    return (each.text for each in lexer.tokens(statement, "mysql") if not each.is_blank)


def _unquoted(token: str) -> str:
    quote = token[0]
    return token[1:-1].replace(quote * 2, quote) if quote in '`"' else token
