"""Switches the LIKE operator of a connection between its two meanings.

SQLite's pragma replaces the function for good with one that is not marked as deterministic, even
when it is turned off again. A schema with LIKE in an index or a generated column then counts as
corrupt. Where the writer may meet such a schema, it gets a slower function that has the mark.
"""

import apsw

from primacy.engines.sqlite.storage.images import Value
from primacy.sqlwire.protocol import CASE_SENSITIVE_LIKE, OPERATORS

_QUERIES = {2: "SELECT like(?, ?)", 3: "SELECT like(?, ?, ?)"}


class LikeOperator:
    """The LIKE of one connection.

    No statement may be running when it is changed, and the authorizer must allow pragmas.
    """

    def __init__(self, connection: apsw.Connection) -> None:
        self.is_case_sensitive = False
        self.is_replaced = False
        self._connection = connection
        self._evaluator: apsw.Connection | None = None
        """A second connection whose own LIKE does the work of the slower function."""

    def install(self, *, is_case_sensitive: bool) -> None:
        """Give LIKE the wanted meaning, with the pragma or through the slower function."""
        self.is_case_sensitive = is_case_sensitive
        self.is_replaced = True
        evaluator = self._evaluator
        pragma = f"PRAGMA {CASE_SENSITIVE_LIKE} = {is_case_sensitive:d}"
        (evaluator or self._connection).execute(pragma, can_cache=False)
        if evaluator is None:
            self._connection.authorizer = self._connection.authorizer  # Expires cached statements.
            return

        def like(*arguments: apsw.SQLiteValue) -> Value:
            matches: Value = evaluator.execute(_QUERIES[len(arguments)], arguments).get
            return matches

        for count in OPERATORS["like"]:
            self._connection.create_scalar_function(
                "like", like, count, deterministic=True, flags=apsw.SQLITE_INNOCUOUS
            )

    @property
    def stays_deterministic(self) -> bool:
        return self._evaluator is not None

    def keep_deterministic(self) -> None:
        """Use the slower function for all later switches.

        This cannot be undone, because a rollback may bring back a dropped index.
        """
        self._evaluator = apsw.Connection(":memory:")
        limit = apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH
        self._evaluator.limit(limit, self._connection.limit(limit))
        if self.is_replaced:
            self.install(is_case_sensitive=self.is_case_sensitive)
