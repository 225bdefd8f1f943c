"""The parts of Python's sqlite3 that the driver shares with it: exceptions, rows and formatting.

Only the C module is loaded at first, which takes a fraction of the time of the package.
"""

import atexit
from contextlib import closing
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from primacy.sqlwire.quoting import quoted

if TYPE_CHECKING:
    import sqlite3 as sqlite3

    IS_PRESENT: bool
else:
    try:
        import _sqlite3 as sqlite3

        IS_PRESENT = True
    except ImportError:  # Python can be built without it.
        IS_PRESENT = False

        # Stands in for the module. Any other attribute is a new class that can serve as a base.
        class _Placeholders:
            def __init__(self) -> None:
                self.adapters = {}
                self.converters = {}

            def __getattr__(self, name: str) -> type[Exception]:
                return type(name, (Exception,), {})

        sqlite3 = _Placeholders()

ROW: Any = sqlite3.Row
PROTOCOL = sqlite3.PrepareProtocol


@lru_cache(maxsize=1000)
def cursor_with(names: tuple[str, ...]) -> object:
    """A cursor with these columns for `sqlite3.Row`, which accepts only sqlite3's own cursors."""
    columns = ", ".join(f"NULL AS {quoted(name)}" for name in names)
    with closing(sqlite3.connect(":memory:")) as connection:
        return connection.execute(f"SELECT {columns} WHERE 0")


def text_of(number: float) -> str:
    """A number as Python's SQLite writes it, such as `0.3` for 0.1 + 0.2, and `1.0e+20`."""
    return str(_scratch().execute("SELECT CAST(? AS TEXT)", (number,)).fetchall()[0][0])


@cache
def _scratch() -> Any:
    connection = sqlite3.connect(":memory:", check_same_thread=False, cached_statements=0)
    atexit.register(connection.close)
    return connection
