"""What a MySQL session's own requests have shown about its state. No I/O.

A server cannot list all of a session's state, so the router keeps two kinds of knowledge:

- What has certainly happened, from statements that it has seen succeed.
- What is *possible*, from *unseen* statements: those that may or may not have run, as in a compound
  statement or in a request that failed partway. `reading.py` asks the server about these.

The server counts each session's statements by kind. The router counts those that it has
*explained*, so a surplus on the server shows that other code has run. A `Request` is the text of
one command, with a `Step` for each of its statements. A step's `kind` is its first keyword.

The `journal` has the commands that would rebuild the state without asking the server. A `Context`
is the default database and the settings that affect what a statement's text means; *forgetting* a
setting marks its value as unknown. `Trait.DYNAMIC` means that SQL of unknown text may have run.
"""

from collections import Counter
from dataclasses import dataclass, replace

from msgspec import structs

from primacy.routing.moving.mysql import catalog
from primacy.routing.moving.mysql.assignments import NAMES, Assignment, Scope
from primacy.routing.moving.mysql.code import Reader, folded, reader_for
from primacy.routing.moving.mysql.effects import (
    CALLED,
    ITEMS_MAX,
    Effects,
    Name,
    Possible,
    Trait,
    name_at,
    term_at,
)
from primacy.routing.moving.mysql.journal import Journal
from primacy.routing.moving.mysql.packets import ANSI_QUOTES, NO_BACKSLASH_ESCAPES
from primacy.routing.moving.mysql.sql_text import Request, Step, of_steps
from primacy.routing.moving.mysql.statements import AS_AT_LOGIN, DATABASE, Context, Statements
from primacy.routing.moving.reasons import Ended, Unmovable

_SYNTAX_ERROR = 1064
_READING = frozenset(
    b"select with values table show set use do begin start commit rollback".split()
)
_COLLATIONS = {
    **dict.fromkeys((1, 84), b"big5"),
    **dict.fromkeys((13, 88), b"sjis"),
    **dict.fromkeys((28, 87), b"gbk"),
    **dict.fromkeys((95, 96), b"cp932"),
    **dict.fromkeys((248, 249, 250), b"gb18030"),
    **dict.fromkeys((33, 45, 46, 76, 83, *range(192, 248), 255), b"utf8"),
}
"""The character sets that matter for reading text, by the collation ID that a login sends."""


@dataclass(frozen=True, slots=True)
class Origin:
    """How a session began."""

    engine: str = "mariadb"
    version: int | None = None
    # 45 is utf8mb4_general_ci.
    collation_id: int = 45
    database: bytes = b""


class Facts:
    """What is known about one session. A reset of the connection replaces this object."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.statements = Statements(Context(origin.database, ((NAMES, AS_AT_LOGIN),)))
        self.journal = Journal()
        # The clause of SET, such as `NAMES utf8mb4`, that restores the character sets.
        self.character_sets = AS_AT_LOGIN
        self.possible = Possible(names={folded(origin.database)})
        """What its text may have done on this server, beyond what the following fields record."""
        self.chosen: set[bytes] = set()
        """The system variables that it has assigned. The others follow the configuration."""
        self.temporary: set[Name] = set()
        """The temporary tables that it has created by name, and not dropped."""
        self.held: dict[tuple[bytes, bytes], str] = {}
        """Table locks and handlers, by the statement's counter and the handler's name."""
        self.lock_names: set[bytes | None] = set()
        """The arguments of its GET_LOCK calls. None stands for the computed ones."""
        self.explained: Counter[bytes] = Counter()
        """How much of each of the current server's statement counters is accounted for."""
        self.has_next_transaction = False
        """SET TRANSACTION has been sent, and no transaction is known to have used it."""
        self.has_unseen_tables = False
        """It may have a temporary table that `temporary` lacks."""
        self.may_find_inserted = False
        """It may have turned on `sql_auto_is_null`."""
        self.is_unlogged = self.has_unlogged_writes = False
        """Whether `sql_log_bin` is off now, and whether the session may have written while it
        was."""
        self._charset = _COLLATIONS.get(origin.collation_id, b"other")
        self._has_ansi_quotes = False
        # The cached reader, after the status flags for which it was made.
        self._reader: tuple[int, Reader] | None = None

    @property
    def database(self) -> bytes:
        return self.statements.context.database

    @property
    def is_busy(self) -> bool:
        """Whether it is in the middle of something that a drain should let it finish."""
        statements = self.statements
        return bool(self.held or statements.with_cursor or statements.with_long_data)

    def reader(self, status: int) -> Reader:
        """Return the reader of SQL text for the server's status flags and the session's mode.

        MySQL's flags do not show ANSI_QUOTES, so that is taken from assignments to `sql_mode`.
        """
        flags = status & (NO_BACKSLASH_ESCAPES | ANSI_QUOTES)
        if self._reader is None or self._reader[0] != flags:
            reader = reader_for(
                *(self.origin.engine, self.origin.version, self._charset),
                has_escapes=not flags & NO_BACKSLASH_ESCAPES,
                has_ansi_quotes=bool(flags & ANSI_QUOTES) or self._has_ansi_quotes,
            )
            self._reader = (flags, reader)
        return self._reader[1]

    def check_movable(self) -> None:
        """Raise `Unmovable` if the requests alone show that the session cannot move."""
        # `HOLDING` maps a counter to the reason for not moving and to the statement's name.
        for (counter, _), statement in self.held.items():
            raise Unmovable(catalog.HOLDING[counter][0], f"it holds what {statement} has taken")
        if self.statements.with_cursor:
            raise Unmovable(Ended.CURSOR, "it has an open cursor")
        if self.statements.with_long_data:
            raise Unmovable(Ended.STATEMENT, "it has sent only a part of a statement's parameters")
        for name, each in self.statements.by_name.items():
            is_readable = each.context.is_known or each.context == self.statements.context
            if each.text is None or not is_readable:
                detail = "from a computed or very long text, or under computed settings"
                raise Unmovable(Ended.STATEMENT, f"it has run PREPARE {_shown(name)} {detail}")
        self._check_lasting()

    def _check_lasting(self) -> None:
        """Raise `Unmovable` for settings and statements whose effects cannot be carried over."""
        for name in sorted(self.chosen):
            if name not in catalog.VARIABLES:
                raise Unmovable(Ended.SETTING, f"it has set {_shown(name)}, which is not known")
            # None marks a variable that has no value with which a session could move.
            if catalog.NEUTRAL_VALUES.get(name, b"") is None:
                raise Unmovable(Ended.OTHER_STATE, f"it has set {_shown(name)}")
        for counter in (b"binlog", b"set_resource_group"):
            if self.explained[counter]:
                raise Unmovable(Ended.OTHER_STATE, f"it has used {catalog.HOLDING[counter][1]}")
        if self.explained[b"flush_status"]:
            raise Unmovable(Ended.OTHER_STATE, "FLUSH STATUS has erased the record of what it did")

    def on_state_read(self, context: Context, chosen: set[bytes], variables: set[bytes]) -> None:
        """Start afresh from what the server has reported."""
        self.statements.learn_context(context)
        self.journal, self.chosen = Journal(), chosen
        self.possible = Possible(names={folded(context.database)}, variables=variables)
        self.temporary.clear()
        self.has_unseen_tables = False
        self.lock_names.clear()

    # ---- requests

    def on_use(self, database: bytes) -> None:
        context = self.statements.context
        kept = tuple(each for each in context.clauses if each[0] != DATABASE)
        self.statements.context = Context(database, kept)
        self.possible.add_names(frozenset([folded(database)]))
        # In another character set, the router cannot be sure which name these bytes spell.
        if self._charset != b"utf8" and not database.isascii():
            self.statements.context = self.statements.context.forgetting(DATABASE)

    def on_sent(self, request: Request) -> None:
        """Every request passes here as it is sent."""
        if not self.possible.names >= request.effects.names:
            self.possible.add_names(request.effects.names)
        # Beginning a transaction releases the locks of LOCK TABLES.
        if self.held and any(step.kind in (b"begin", b"start") for step in request.steps):
            self.held.pop((b"lock_tables", b""), None)
        if self.is_unlogged:
            self.has_unlogged_writes |= any(map(_may_write, request.steps))

    def on_success(self, request: Request) -> None:
        """Record a request that has succeeded and may have changed the state."""
        if request.is_block:
            return self.on_unseen(request)
        self._note_locks(request)
        for step in request.steps:
            self._on_step(step)
        return None

    def on_failure(self, request: Request, code: int) -> None:
        """Take a failed request. It may have assigned variables, taken locks or been counted."""
        if len(request.steps) > 1 or request.is_block:
            return self.on_unseen(request)
        step = request.steps[0]
        if code == _SYNTAX_ERROR and step.kind != b"prepare":
            return None
        self._note_locks(request)
        self._add_possible(step, is_seen=True)
        self.journal.on_step(step, has_failed=True)
        if step.kind == b"prepare":  # The former statement of that name is gone, or may be.
            self.possible.prepared |= step.effects.prepared & self.statements.by_name.keys()
            self.explained[b"prepare_sql"] += code != _SYNTAX_ERROR or self._is_well_formed(step)
        elif step.kind == b"execute" and (inner := self.named_by(step)):
            self.on_failure(inner, code)
        elif counter := _holding_counter(step):
            self.explained[counter] += 1
        return None

    def _is_well_formed(self, prepare: Step) -> bool:
        """Whether a PREPARE's syntax error is only in the text that it prepares.

        The server counts such a PREPARE, although it has failed.
        """
        if self.origin.engine == "mariadb":  # It accepts any expression.
            return prepare.word(2) == b"from"
        return prepare.inner is not None or [it.prefix for it in prepare.terms[3:]] == [b"@"]

    def on_unseen(self, request: Request) -> None:
        """Any part of the request may or may not have run."""
        self.on_sent(request)
        self._note_locks(request)
        self.journal.on_unseen(request)
        for step in request.steps:
            self._add_possible(step, is_seen=False)
            if step.kind in (b"use", b"execute"):
                self.possible.traits.add(Trait.DYNAMIC)
        changed_settings = request.effects.settings - catalog.READ_AT_EXECUTION
        for name in sorted(changed_settings | (request.effects.names & {DATABASE})):
            self.statements.context = self.statements.context.forgetting(name)
        self.has_unseen_tables |= bool(request.effects.tables)
        self.has_next_transaction |= Trait.SETS_TRANSACTION in request.effects.traits

    def named_by(self, step: Step) -> Request | None:
        """Return what an EXECUTE runs, if that is known."""
        statement = self.statements.by_name.get(term_at(step.terms, 1).name.lower())
        return statement.request if statement else None

    def resolved(self, request: Request) -> Request:
        """Return the request with the statements that its EXECUTEs run in their place."""
        inner = [step.kind == b"execute" and self.named_by(step) for step in request.steps]
        if not any(inner):
            return request
        pairs = zip(request.steps, inner, strict=True)
        return of_steps(
            [
                replace(run, skips_log=True) if step.skips_log else run
                for step, named in pairs
                for run in (named.steps if named else [step])
            ]
        )

    def _note_locks(self, request: Request) -> None:
        """Record the names given to GET_LOCK, or None if they cannot all be known or kept."""
        if Trait.LOCKS in request.effects.traits:
            has_room = len(self.lock_names) < ITEMS_MAX and self._charset == b"utf8"
            self.lock_names.update((request.lock_names if has_room else ()) or (None,))
        elif b"release_all_locks" + CALLED in request.effects.names:
            self.lock_names.clear()

    def _add_possible(self, step: Step, *, is_seen: bool) -> None:
        """Add a step's effects to `possible`, omitting those of a seen step that are known."""
        effects = step.effects
        if is_seen:
            traits = effects.traits - {Trait.SETS_TRANSACTION, Trait.LOCKS}
            effects = Effects(traits=traits, variables=effects.variables, tables=effects.tables)
        names = (*effects.variables, *effects.prepared, *map(bytes, effects.tables))
        if self._charset != b"utf8" and not all(map(bytes.isascii, names)):
            effects = structs.replace(effects, traits=effects.traits | {Trait.DYNAMIC})
        self.possible.add(effects, self.database)

    def _on_step(self, step: Step) -> None:
        """Record one statement that has succeeded."""
        self._add_possible(step, is_seen=True)
        self.journal.on_step(step)
        self.has_unlogged_writes |= self.is_unlogged and _may_write(step)
        if step.assignments is not None:
            self.explained[b"set_option"] += 1
            for assignment in step.assignments:
                self._on_assignment(assignment)
        elif step.kind == b"use":
            self.on_use(term_at(step.terms, 1).name)
        elif step.kind == b"execute":
            self._on_execute(step)
        elif step.effects.prepared:
            self._on_prepare(step)
        elif step.kind in (b"create", b"drop") or step.effects.tables:
            self._on_table(step)
        elif step.kind == b"call":
            self.explained[b"call_procedure"] += 1
        else:
            self._on_holding(step)

    def _on_assignment(self, assignment: Assignment) -> None:
        """Record one assignment of a SET statement, and its effect on how text is read."""
        name = assignment.name
        self.has_next_transaction |= assignment.scope is Scope.NEXT_TRANSACTION
        if assignment.scope is not Scope.SESSION:
            return
        self.statements.context = self.statements.context.after(assignment)
        if assignment.word == b"default":
            self.chosen.discard(name)
        elif name != NAMES and len(self.chosen) < ITEMS_MAX:
            self.chosen.add(name)
        if name == NAMES and assignment.value.isascii() and b'"' not in assignment.value:
            self.character_sets = assignment.value
        if name == b"sql_log_bin":
            self.is_unlogged = assignment.word not in (b"1", b"on", b"true", b"default")
        elif name == b"sql_auto_is_null":
            self.may_find_inserted = assignment.word not in (b"0", b"off", b"false", b"default")
        elif name == b"sql_mode":
            is_kept = assignment.reads_itself or not assignment.is_constant
            names_it = b"ansi" in assignment.word and self.origin.engine == "mysql"
            self._has_ansi_quotes = names_it or (is_kept and self._has_ansi_quotes)
            self._reader = None
        elif name in (NAMES, b"character_set_client") and assignment.is_constant:
            words = assignment.value.lower().translate(None, b"'\"`").split()
            charset = next(
                w for w in (*words, b"?") if w not in (NAMES, b"charset", b"character", b"set")
            )
            self._charset = b"utf8" if charset.startswith((b"utf8", b"default")) else charset
            self._reader = None

    def _on_execute(self, step: Step) -> None:
        if inner := self.named_by(step):
            self.on_sent(inner)
            self.on_success(inner)
        else:
            self.possible.traits.add(Trait.DYNAMIC)
            self.journal.give_up()

    def _on_prepare(self, step: Step) -> None:
        """Record PREPARE or DEALLOCATE. Both remove an earlier statement of the same name."""
        statements = self.statements
        for name in step.effects.prepared:
            statements.forget(statements.by_name.pop(name, None))
            self.possible.prepared.discard(name)
            if step.kind == b"prepare":
                text = step.exact_text if step.inner else None
                statements.by_name[name] = statements.new(text, step.inner)
                self.explained[b"prepare_sql"] += 1

    def _on_table(self, step: Step) -> None:
        """Follow temporary tables as they come and go, and a drop of the default database."""
        if Trait.CREATES_TEMPORARY in step.effects.traits:
            self.explained[b"create_temporary_table"] += 1
            if len(self.temporary) < ITEMS_MAX:
                self.temporary |= {each.within(self.database) for each in step.effects.tables}
        elif step.kind != b"create" and self.temporary:  # The server knows if a name was misread.
            self.has_unseen_tables |= bool(step.effects.tables)
            named = (name_at(step.terms, index) for index in range(len(step.terms)))
            self.temporary -= {each.within(self.database) for each in named}
        is_dropping = step.kind == b"drop" and step.word(1) in (b"database", b"schema")
        if is_dropping and step.terms[-1].name == self.database:
            self.on_use(b"")

    def _on_holding(self, step: Step) -> None:
        """Follow the statements that take or release table locks, backup locks and handlers."""
        words = [term.keyword for term in step.terms]
        counter = _holding_counter(step)
        self.explained[counter] += 1
        if words[:2] in _UNLOCK_TABLES:
            self.held.pop((b"lock_tables", b""), None)
            self.held.pop((b"flush", b""), None)
        elif words[:2] == [b"unlock", b"instance"]:
            self.held.pop((b"lock_instance", b""), None)
        elif step.kind == b"handler" and words[-1] == b"close":
            self.held.pop((b"ha_open", step.terms[-2].name.lower()), None)
        elif step.kind == b"backup" and words[-1] in (b"end", b"unlock"):
            self.held.pop((counter, b""), None)
        elif counter == b"flush" and b"lock" not in words and b"export" not in words:
            self.explained[b"flush_status"] += b"status" in words
        elif counter == b"ha_open":
            alias = step.terms[-2 if words[-1] == b"open" else -1].name.lower()
            self.held[counter, alias] = "HANDLER"
        elif counter and counter not in (b"binlog", b"set_resource_group"):
            self.held[counter, b""] = catalog.HOLDING[counter][1]

    def after_reset(self) -> Facts:
        """Return the facts after COM_RESET_CONNECTION.

        The default database stays. MariaDB returns to the character sets of the login, and MySQL to
        the server's defaults.
        """
        facts = Facts(replace(self.origin, database=self.database))
        facts.journal, facts.has_unlogged_writes = self.journal, self.has_unlogged_writes
        if self.origin.engine == "mysql":
            facts.character_sets = b"NAMES DEFAULT"
            facts.statements.context = Context(self.database, ((NAMES, facts.character_sets),))
        return facts


_UNLOCK_TABLES = ([b"unlock", b"tables"], [b"unlock", b"table"])


def _holding_counter(step: Step) -> bytes:
    """Return the statement's key in `catalog.HOLDING`, or nothing."""
    match step.kind, step.word(1):
        case b"lock", second:
            return b"lock_instance" if second == b"instance" else b"lock_tables"
        case b"backup", second:
            return b"backup" if second == b"stage" else b"backup_lock"
        case b"flush" | b"binlog", _:
            return step.kind
        case b"set", b"resource":
            return b"set_resource_group"
        case b"handler", _ if b"open" in (step.word(2), step.word(3)):
            return b"ha_open"
    return b""


def _may_write(step: Step) -> bool:
    return step.kind not in _READING or Trait.WRITES in step.effects.traits


def _shown(name: bytes) -> str:
    return name.decode(errors="replace")
