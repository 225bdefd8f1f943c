"""Condenses the statements that a restore in place discards into a list for its confirmation.

Statements that differ only in their values form one entry, so that the list shows every table and
no data. No I/O.

For example, `UPDATE orders SET paid = 1 WHERE id = 7` counts towards the entry `UPDATE orders`.
"""

import re
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache

from primacy.sqlwire.lexer import Token, tokens

ENTRIES_MAX = 300
"""The limit for entries that change rows, and again for all others."""
WIDTH = 120
"""The most characters in an entry."""

_CHANGES_ROWS = ("INSERT", "REPLACE", "UPDATE", "DELETE")
_AFTER_TABLE = ("SET", "VALUES", "VALUE", "SELECT", "WHERE", "ORDER", "LIMIT", "RETURNING")
_DEFINES = ("CREATE", "ALTER", "DROP", "PRAGMA")
_ROW_COUNT = re.compile(r" \(\d+ rows?\)$")
_DATABASE = re.compile(r"(INSERT INTO|UPDATE|DELETE FROM) [^'\"(]+ \(database [^'\"]+\)")
"""A summary of changed rows, such as `UPDATE orders (database shop)`."""
_BINARY = re.compile(r"0[xXbB][0-9a-fA-F]+")


class Discards:
    """Counts the transactions of each entry."""

    def __init__(self, engine: str) -> None:
        self._engine = engine
        self._transaction_counts: Counter[str] = Counter()
        self._sizes: Counter[bool] = Counter()
        """The number of entries that change rows (under True), and of all others."""
        self.has_more = False
        """Whether entries were left out because of the limit."""

    def add(self, statements: Iterable[str]) -> None:
        """Count one transaction towards the entry of each of its statements.

        Entries that change rows have a limit of their own, so they cannot crowd out a DROP TABLE.
        """
        texts = (_ROW_COUNT.sub("", each)[: 10 * WIDTH] for each in statements)
        for text in dict.fromkeys(entry_of(each, self._engine) for each in texts):
            if text not in self._transaction_counts:
                changes_rows = text.upper().startswith((*_CHANGES_ROWS, "WITH", "SELECT"))
                if self._sizes[changes_rows] >= ENTRIES_MAX:
                    self.has_more = True
                    continue
                self._sizes[changes_rows] += 1
            self._transaction_counts[text] += 1

    @property
    def entries(self) -> list[tuple[str, int]]:
        return list(self._transaction_counts.items())


@lru_cache(maxsize=1000)
def entry_of(statement: str, engine: str) -> str:
    """Return the entry for a statement, which is its beginning without any values.

    The entry for a change of rows ends with the table. Any other ends before its first string.
    Numbers become `?`, except in statements that define something.
    """
    if engine == "postgresql" or _DATABASE.fullmatch(statement):  # A summary, and not SQL.
        return statement[:WIDTH]
    text, verb, end = "", "", 0
    for token in tokens(statement, engine):
        if token.is_blank:
            continue
        verb = verb or token.keyword
        if _ends_entry(token, verb, text):
            break
        is_value = token.kind == "number" and verb not in _DEFINES
        if token.start > end:
            text += " "
        text += "?" if is_value else token.text
        end = token.end
    return " ".join(text.split())[:WIDTH] or "(a statement after a long comment)"


def _ends_entry(token: Token, verb: str, before: str) -> bool:
    """Whether the entry stops before `token`. `before` is its text so far."""
    if token.kind in ("string", "unclosed") or _BINARY.fullmatch(token.text):
        return True
    if verb in _CHANGES_ROWS:
        # The table has been named once the last word is other than the verb, INTO or FROM.
        has_table = before.upper().split()[-1:] not in ([], [verb], ["INTO"], ["FROM"])
        return has_table and (token.text == "(" or token.keyword in _AFTER_TABLE)
    return token.keyword == "IDENTIFIED"  # A password follows.
