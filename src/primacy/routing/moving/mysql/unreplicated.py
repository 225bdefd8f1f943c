"""Holds back the requests of a session that the router may have to refuse. No I/O.

These are writes under `sql_log_bin = 0`, and the hazards of `routing/mysql_hazards/`. The guard
holds such a request for a `Review`, in which the session may ask the server. If the request may
run, the session sets `is_reviewed` and offers it again.

A `Request` is one command of the client, and a `Step` one statement in it, whose `kind` is its
first keyword. `LOG_SWITCH` is the name `sql_log_bin`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from primacy.routing.moving.mysql import shard_names
from primacy.routing.moving.mysql.assignments import Scope
from primacy.routing.moving.mysql.effects import Trait
from primacy.routing.moving.mysql.sql_text import LOG_SWITCH, Request, Step
from primacy.routing.moving.mysql.statements import Statement
from primacy.routing.mysql_hazards.verdicts import worded
from primacy.routing.mysql_hazards.xa import Action, XaWatch
from primacy.sqlwire import lexer
from primacy.sqlwire.table_names import TableName, leading_name

HEAD_BYTES = 500
"""This much of a statement is searched for the name of its table."""

UNLOGGED_WRITE = worded(
    "a write with sql_log_bin = 0 would reach no replica and no backup. Leave sql_log_bin on: use"
    " myloader --enable-binlog, or mysqldump --set-gtid-purged=OFF."
)
NOT_RECORDED = (
    "primacy: this write with sql_log_bin = 0 was not made, because the cluster's store could not"
    " record it. Try again."
)

_NEVER_WRITING = frozenset(
    b"""show explain describe desc help use begin start commit rollback savepoint release xa lock
    unlock prepare deallocate handler flush optimize check checksum repair backup kill purge
    get signal""".split()
)
_QUERIES = frozenset((b"select", b"with", b"values", b"table", b"do", b"set", b""))
_BEFORE_TABLE = ("INTO", "TABLE", "UPDATE", "FROM")


@dataclass(frozen=True, slots=True)
class Review:
    """A request that is held until the session has decided whether it may run."""

    request: Request
    statement: Statement | None
    """The prepared statement that the request executes, if any."""
    payload: bytes
    """The client's packet, which begins with the byte of its command."""


class ReplicationGuard:
    def __init__(self, may_be_guarded: Callable[[Request], bool] = lambda _: False) -> None:
        """`may_be_guarded` says whether a shard may have to refuse a request (`shard_names.py`)."""
        self._may_be_guarded = may_be_guarded
        self.is_one_shard = False
        """Whether the session has set the variable that passes a shard's guards."""
        self.xa = XaWatch()
        self.is_logged: bool | None = True
        """The session's `sql_log_bin`, or None if the server has to be asked."""
        self.is_reviewed = False
        """Whether the request that is being held may pass."""

    def lets_pass(self, request: Request) -> bool:
        """Take a request that is about to be sent. It needs a `Review` if this returns False."""
        was_reviewed, self.is_reviewed = self.is_reviewed, False
        if not self.is_one_shard:
            self.is_one_shard = shard_names.VARIABLE in request.effects.variables
            if not (self.is_one_shard or was_reviewed) and self._may_be_guarded(request):
                return False
        # The common case: logging is on, and nothing in the request could be refused.
        if self.is_logged and not request.may_bypass_log and self.xa.written is None:
            return True
        if not was_reviewed and (
            any(step.hazards for step in request.steps)
            or self.xa.needs_review(xa_actions(request))
            or self.may_skip_log(request)
        ):
            return False
        self.xa.on_sent(xa_actions(request))
        if LOG_SWITCH in request.effects.settings:
            self.is_logged = None  # The assignment can fail, and its value can be computed.
        return True

    def on_reset(self) -> None:
        """Note a reset of the session, after which a `sql_log_bin` that was off is unknown."""
        self.is_logged, self.xa.written = self.is_logged or None, None
        self.is_one_shard = False

    def may_skip_log(self, request: Request) -> bool:
        """Whether the request writes at a point where `sql_log_bin` is not known to be on."""
        is_logged = self.is_logged
        for step in request.steps:
            # It may change the variable in some other way than by a plain SET.
            if step.assignments is None and LOG_SWITCH in step.effects.settings:
                is_logged = None
            if _may_write(step) and (step.skips_log or not is_logged):
                return True
            for each in step.assignments or ():
                if each.name == LOG_SWITCH and each.scope is Scope.SESSION:
                    is_logged = each.word in (b"1", b"on", b"true", b"default")
        return False


def xa_actions(request: Request) -> Iterator[Action]:
    for step in request.steps:
        if step.kind == b"xa":
            yield step.word(1).decode("latin-1")
        elif step.target is not None:
            yield TableName(*(part.decode("latin-1") for part in step.target))


def _may_write(step: Step) -> bool:
    if step.kind in _QUERIES:
        # SET PASSWORD and SET DEFAULT ROLE write to the grant tables.
        return Trait.WRITES in step.effects.traits or step.word(1) in (b"password", b"default")
    if step.kind == b"analyze":  # MariaDB's ANALYZE UPDATE runs the statement.
        return Trait.WRITES in step.effects.traits
    return step.kind not in _NEVER_WRITING and step.word(1) not in (b"temporary", b"prepare")


def describe_write(review: Review, syntax: lexer.Syntax, database: bytes) -> str:
    """Describe an unlogged write.

    The table is named if the request is a single statement that begins by naming one.
    """
    text = review.payload[1:] if review.statement is None else review.statement.text or b""
    head = text[:HEAD_BYTES].decode(errors="replace")
    code = [each for each in lexer.tokens(head, syntax) if not each.is_blank]
    code = [each for each in code if each.keyword not in ("IGNORE", "LOW_PRIORITY")]
    for index, token in enumerate(code[:-1] if len(review.request.steps) == 1 else ()):
        is_name = code[index + 1].kind in ("word", "quoted") and code[index + 1].keyword != "TABLE"
        if token.keyword in ("ON", "SELECT", "GRANT", "REVOKE", "TRIGGER") or token.text == "(":
            break
        if token.keyword in _BEFORE_TABLE and is_name:
            table = leading_name(code[index + 1 :]).within(database.decode(errors="replace"))
            return f"{table} was written with sql_log_bin = 0"
    return "a session wrote with sql_log_bin = 0"
