"""Tells what would become of a statement that a client sends to the gateway.

`primacy shard check` plans an application's statements against imagined shards, without running
them (`sharding/check/judge.py`). This adds what only the gateway handles: cursors, prepared
statements, COPY, settings and transaction blocks.

A `Verdict` says where a statement would run, such as on `ONE_SHARD` or on "every shard", or why it
would be refused. An `outline` is a statement's tokens as one text, with a space after each.
"""

import re

from primacy.gateway.postgresql import database
from primacy.gateway.postgresql.blocks import BLOCK_WORDS
from primacy.gateway.postgresql.runner import check_explain_options
from primacy.gateway.postgresql.serializable import too_many_shards
from primacy.gateway.postgresql.settings import Settings
from primacy.gateway.postgresql.text import ENGINE, Statement, outline
from primacy.sharding.bulk.syntax import parse_copy
from primacy.sharding.check.imagined import ImaginedShards
from primacy.sharding.check.judge import ONE_SHARD, Judge, Verdict
from primacy.sharding.client.settings import command_of
from primacy.sharding.query.sql.lexer import find, identifier, quote, top_level
from primacy.sqlwire.lexer import first_word

SESSIONS_KEPT = 100_000

_ENDS = re.compile(r"(COMMIT|END|ROLLBACK|ABORT) (?!.*\b(TO|AND CHAIN) )")
"""A statement that leaves the block, unlike ROLLBACK TO and AND CHAIN."""
_LEVEL = re.compile(r"\b(SERIALIZABLE|REPEATABLE READ|READ (UN)?COMMITTED)\b")


class GatewayJudge(Judge):
    def __init__(self, shards: ImaginedShards) -> None:
        # Judge settings by the gateway's rules. Nothing needs to hear of their changes.
        shards.state = Settings(shards, lambda _: None, lambda _: None)
        super().__init__(shards)
        self._levels: dict[str, tuple[bool, bool | None]] = {}
        """By session, whether its default level is SERIALIZABLE, and whether its open block is.

        The second is None outside a block.
        """

    def _judge(self, sql: str) -> Verdict:
        """Return the verdict on one statement, or raise the gateway's refusal of it."""
        statement = Statement(sql)
        verb, tokens = statement.verb, top_level(sql, ENGINE)
        if verb == "DECLARE":
            return self._judge(database.cursor_query(statement, tokens).sql)
        if verb == "PREPARE":
            return self._judge(database.prepared_text(statement, tokens))
        if verb == "COPY":
            return self._judge_copy(sql)
        # These calls are made only for the refusals that they may raise.
        if verb in ("FETCH", "MOVE"):
            database.fetched_count(tokens)
        elif verb == "DISCARD":
            database.discarded(tokens)
        elif verb == "SET" and re.search(" (TO|=) ", outline(tokens)):
            self._check_value(sql)
        elif not _is_answered_by_gateway(verb, outline(tokens[:3])):
            if verb == "EXPLAIN" and not self._is_for_one_shard(sql):
                check_explain_options(statement)
            return super()._judge(statement.sql)
        return ONE_SHARD

    def _check_value(self, sql: str) -> None:
        """Raise the gateway's refusal, if any, of the setting and the value in a SET."""
        name = command_of(sql).names[0]
        tokens = top_level(sql, ENGINE)
        start = next(n for n, each in enumerate(tokens) if each.text.upper() in ("TO", "=")) + 1
        value = " ".join(identifier(each, ENGINE).strip("'") for each in tokens[start:])
        self._shards.state.check_setting(name.upper(), name.upper())
        self._shards.state.check_value(name, value.lower())

    def _is_for_one_shard(self, sql: str) -> bool:
        """Whether the statement after EXPLAIN needs only one shard, or is no query or write."""
        tokens = top_level(sql, ENGINE)
        start = find(tokens, "WITH", "SELECT", "INSERT", "UPDATE", "DELETE", "TABLE", "VALUES")
        return start == len(tokens) or super()._judge(sql[tokens[start].start :]) == ONE_SHARD

    def _judge_copy(self, sql: str) -> Verdict:
        """Judge COPY TO as its query, and COPY FROM as an INSERT of the same columns."""
        copy = parse_copy(sql)
        if not copy.is_load:
            return self._judge(copy.query or f"SELECT * FROM {copy.table_sql}")
        if not copy.columns:
            return self._judge(f"INSERT INTO {copy.table_sql} SELECT WHERE false")
        names = ", ".join(quote(each, ENGINE) for each in copy.columns)
        values = ", ".join(f"${number}" for number, _ in enumerate(copy.columns, 1))
        return self._judge(f"INSERT INTO {copy.table_sql} ({names}) VALUES ({values})")

    def in_session(self, session: str, sql: str, verdict: Verdict) -> Verdict:
        """Follow a session's isolation level, and refuse SERIALIZABLE work on several shards.

        Call it with each statement in order, and with the verdict on that statement alone.
        """
        is_default_serializable, is_block_serializable = self._levels.get(session, (False, None))
        verb = first_word(sql, ENGINE)
        if verb in BLOCK_WORDS or verb == "SET":
            text = outline(top_level(sql, ENGINE)).upper()
            level = _LEVEL.search(text)
            if level and re.search("CHARACTERISTICS|DEFAULT_TRANSACTION_ISOLATION", text):
                is_default_serializable = level[0] == "SERIALIZABLE"
            elif verb in ("BEGIN", "START") or (level and text.startswith("SET TRANSACTION ")):
                is_block_serializable = (
                    level[0] == "SERIALIZABLE" if level else is_default_serializable
                )
            elif _ENDS.match(text):
                is_block_serializable = None
            if len(self._levels) > SESSIONS_KEPT:
                self._levels.clear()
            self._levels[session] = is_default_serializable, is_block_serializable
        elif verdict.outcome in ("every shard", "some shards"):
            is_write = verb in ("INSERT", "UPDATE", "DELETE")
            # Outside a block, a write runs in a transaction at the session's default level.
            if is_block_serializable or (
                is_block_serializable is None and is_default_serializable and is_write
            ):
                error = too_many_shards()
                return Verdict("refused", error.what, error.hint)
        return verdict


def _is_answered_by_gateway(verb: str, start: str) -> bool:
    """Whether the gateway handles the command without planning it. `start` is its outline."""
    if verb in BLOCK_WORDS or start.startswith("SET TRANSACTION "):
        return not re.search(" (PREPARED|SNAPSHOT) ", start)
    return verb in ("EXECUTE", "DEALLOCATE", "CLOSE", "UNLISTEN")
