"""What `primacy sql` does differently on a sharded database."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from primacy.cli.commands.sql_shell import Shell, shown
from primacy.cli.format import echo
from primacy.errors import Rejected
from primacy.sharding.client.connection import ShardedConnection
from primacy.sharding.client.control import script_statements
from primacy.sharding.query.sql.lexer import without_comments
from primacy.sqlwire.lexer import statements
from primacy.sqlwire.protocol import Value


class ShardedShell(Shell):
    """Splits statements by the rules of the shards' engine, and lists tables from the shard map."""

    def __init__(self, connection: Any, *, is_json: bool) -> None:
        super().__init__(connection, is_json=is_json)
        self._sharded: ShardedConnection = connection

    def statements(self, script: str, *, line: int) -> Iterator[tuple[int, str]]:
        return ((at + line - 1, sql) for at, sql in script_statements(script, self._sharded.engine))

    def is_complete(self, text: str) -> bool:
        if self._sharded.engine == "sqlite":
            return super().is_complete(text)
        engine = self._sharded.engine
        probe = f"{text}\nx"  # It is a statement of its own only if the last one has ended.
        has_code = any(without_comments(text, engine))
        return has_code and list(statements(probe, engine))[-1:] == [(len(probe) - 1, "x")]

    @contextmanager
    def script(self) -> Iterator[None]:
        yield

    def _execute(self, text: str) -> Any:
        if self._sharded.engine == "sqlite":
            return super()._execute(text)
        return self._sharded.cursor(stream=True).execute(text)

    def _show_separated(self, rows: Iterable[Iterable[Value]]) -> None:
        if self._sharded.engine == "postgresql" and self._mode == "csv":
            # COPY would store the characters of x'00ff' in a bytea column, and not its bytes.
            rows = ([rf"\x{v.hex()}" if isinstance(v, bytes) else v for v in row] for row in rows)
        super()._show_separated(rows)

    def _tables(self) -> None:
        self._sharded.execute("SELECT 1")  # Any statement makes the connection refresh its map.
        for name, table in sorted(self._sharded.shard_map.tables.items()):
            if table.columns:  # Otherwise it has been declared, but not created.
                echo(shown(name))

    def _schema(self, name: str) -> None:
        if self._sharded.engine != "sqlite":
            raise Rejected(".schema needs SQLite", hint="Query information_schema.columns.")
        super()._schema(name)

    def _dump(self, _only: str) -> None:
        raise Rejected(
            "a sharded database has no snapshot to dump",
            hint="Dump each shard at its own URL, after PRAGMA one_shard = ON.",
        )
