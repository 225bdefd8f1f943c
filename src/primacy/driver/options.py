"""Implements `getconfig` and `setconfig` of sqlite3 with the pragmas of the connection."""

import operator

from primacy.driver.effects import Steps
from primacy.driver.exceptions import NotSupportedError
from primacy.driver.session import Session
from primacy.sqlwire.protocol import FOREIGN_KEYS

_PRAGMAS = {
    1002: FOREIGN_KEYS,  # SQLITE_DBCONFIG_ENABLE_FKEY
    1011: "writable_schema",
    1012: "legacy_alter_table",
    1017: "trusted_schema",
}
# These options are enabled while their pragma is 0.
_INVERTED_PRAGMAS = {
    1003: "skip_triggers",  # SQLITE_DBCONFIG_ENABLE_TRIGGER
    1013: "strict_quotes_dml",  # SQLITE_DBCONFIG_DQS_DML
    1014: "strict_quotes_ddl",  # SQLITE_DBCONFIG_DQS_DDL
    1015: "skip_views",  # SQLITE_DBCONFIG_ENABLE_VIEW
}
_WITHOUT_EFFECT = {
    1004: "ENABLE_FTS3_TOKENIZER",
    1005: "ENABLE_LOAD_EXTENSION",
    1006: "NO_CKPT_ON_CLOSE",
    1007: "ENABLE_QPSG",
    1008: "TRIGGER_EQP",
    1010: "DEFENSIVE",
    1016: "LEGACY_FILE_FORMAT",
}
"""They change no result, or allow something that still fails with an error."""
_RESET_DATABASE = 1009


class Options:
    """The `SQLITE_DBCONFIG_*` options of one connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._remembered: dict[int, bool] = {}

    def get(self, option: int) -> Steps[bool]:
        self._check(option)
        if option in _PRAGMAS:
            return bool((yield from self._session.read_pragma(_PRAGMAS[option])))
        if option in _INVERTED_PRAGMAS:
            return not self._session.core.state.pragmas.get(_INVERTED_PRAGMAS[option])
        return self._remembered.get(option, False)

    def set(self, option: int, *, is_enabled: bool) -> Steps[None]:
        """Unlike its pragma, the option for foreign keys also works inside a transaction."""
        # For foreign keys, it matters that the application has chosen a value at all.
        if (yield from self.get(option)) == is_enabled and _PRAGMAS.get(option) != FOREIGN_KEYS:
            return
        if option == _RESET_DATABASE:
            raise NotSupportedError(
                "SQLITE_DBCONFIG_RESET_DATABASE is not supported", hint="Use DROP TABLE."
            )
        if option in _WITHOUT_EFFECT:
            self._remembered[option] = is_enabled
            return
        core = self._session.core
        name = (_PRAGMAS | _INVERTED_PRAGMAS)[option]
        # The pragma reaches the server with the next request, which the read below makes.
        core.set_pragmas({name: int(is_enabled != (option in _INVERTED_PRAGMAS))})
        yield from self._session.read_pragma(name)

    def _check(self, option: int) -> None:
        self._session.core.check_open()
        known = (*_PRAGMAS, *_INVERTED_PRAGMAS, *_WITHOUT_EFFECT, _RESET_DATABASE)
        if operator.index(option) not in known:
            raise ValueError(f"unknown config 'op': {option}")
