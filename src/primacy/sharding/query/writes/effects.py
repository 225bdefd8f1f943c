"""Finds what a statement does to its session and transaction, also through routines and views.

The connection carries these effects to its other shards; see `client/state.py`. An effect that it
could not carry is refused here.

The application sees one session, so `SELECT set_config(...)` or `SELECT @n := 1` must also hold for
a later statement on another shard. `effects_of` collects the statement's text and the code of the
routines and views that it uses, and searches their tokens for settings, variables, advisory locks,
sequences and notifications. Most statements fail a quick test first, and have no `Effects`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.code import reach
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import (
    find,
    identifier,
    split_list,
    top_level,
    without_comments,
    words,
)
from primacy.sharding.query.writes.determinism import code_with_routines
from primacy.sharding.query.writes.notifications import Notification, may_notify, notification_of
from primacy.sharding.query.writes.passwords import NewPassword, new_password
from primacy.sharding.query.writes.sequences import (
    check_stored_code,
    sequence_refusal,
    uses_sequence,
)
from primacy.sqlwire.lexer import Token, first_word, tokens

_SCHEMA_WORDS = ("CREATE", "ALTER", "TRUNCATE")
_ROW_WRITES = ("INSERT", "REPLACE", "UPDATE", "DELETE")
_CODE_WORDS = (*_ROW_WRITES, "", "SELECT", "WITH", "VALUES", "CALL", "DO", "EXPLAIN")
"""The first words of statements that can run code. "" is for an opening parenthesis."""
_BEFORE_STATEMENT = (";", "BEGIN", "ATOMIC", "THEN", "ELSE", "LOOP", "DO", "")
_MAY_HAVE_EFFECT = re.compile(r"(?i)@|_lock|set_config|setseed|val\b|value\s+for|\b(pg|lo)_|txid_")
"""The quick test: a variable, a lock, a setting, a sequence or a system function."""
_READS_WARNINGS = re.compile(
    r"(?i)SHOW\s+(COUNT\s*\(\*\)\s*)?(WARNINGS|ERRORS)\b|SELECT\s+@@(\w+\.)?(warning|error)_count\b"
)
_UNSUPPORTED = re.compile("setseed|release_all_locks|lo_(open|read|write|lseek|tell|close)(64)?")
_UPDATES_SETTINGS = re.compile(r"(?i)\bUPDATE\W+(ONLY\W+)?((\w+\W+)?pg_catalog\W+)?pg_settings\b")
_TRANSACTION_LOCK = re.compile("pg_(try_)?advisory_xact_lock(_shared)?")
_SESSION_LOCK = re.compile("pg_(try_)?advisory_(un)?lock(_shared|_all)?|(get|release)_lock")
_HARMLESS = re.compile(
    r"random\w*|clock_timestamp|timeofday|gen_random_\w+|gen_salt|uuid\w*|pg_sleep\w*|pg_\w+_size"
)
"""PostgreSQL's volatile functions for which a transaction makes no difference."""
_WRITING = re.compile(r"pg_notify|pg_logical_emit_message|lo_(?!get|export)\w+")


@dataclass
class Effects:
    """What a statement may do besides reading and changing rows."""

    needs_transaction: bool = False
    """Whether it begins a transaction, as a write does."""
    writes: bool = False
    settings: list[tuple[Constant, Constant]] = field(default_factory=list)
    """The names of PostgreSQL settings, each with whether it lasts only for the transaction."""
    variables: set[str] = field(default_factory=set)
    """MySQL's variables, as `@name` or `@@name`."""
    has_transaction_lock: bool = False
    session_locks: list[Constant | None] = field(default_factory=list)
    """The names of the locks that it takes or releases, as far as they are known."""
    uses_sequence: bool = False
    columns: list[tuple[Relation, Column]] = field(default_factory=list)
    """The columns whose PostgreSQL sequence it may use or restart."""
    setval: tuple[str, str] | None = None
    """For setval() over sharded rows, a query for its arguments and the result's name."""
    restarted: list[str] = field(default_factory=list)
    """The tables whose id counters it restarts."""
    may_notify: bool = False
    """Whether it can run NOTIFY on the shards where it writes."""
    notification: Notification | None = None
    """Set if it does nothing but notify, which can then wait for the commit."""
    # Set if the statement changes a password.
    password: NewPassword | None = None

    @property
    def needs_one_shard(self) -> bool:
        """Whether it changes settings, variables or locks, and so must run on a single shard."""
        return bool(self.settings or self.variables or self.has_locks)

    @property
    def has_locks(self) -> bool:
        return self.has_transaction_lock or bool(self.session_locks)


def effects_of(context: Context, text: str) -> Effects | None:
    """Returns None for a statement without any, and raises if they cannot be supported."""
    verb = first_word(text, context.engine)
    if verb in ("LISTEN", "UNLISTEN", "LOAD") and context.engine == "postgresql":
        raise _unsupported(verb)
    if context.is_mysql and _READS_WARNINGS.match(text):
        raise refused("warnings are not collected from the shards", "Use a strict sql_mode.")
    if verb in ("ALTER", "SET") and (password := new_password(text, context.engine)):
        return Effects(password=password)
    if verb == "NOTIFY" and context.engine == "postgresql":
        return Effects(writes=True, notification=Notification(text))
    if verb in _SCHEMA_WORDS:
        effects = _schema_effects(context, text)
    elif verb not in _CODE_WORDS:
        return None
    elif context.engine == "sqlite":
        _check_sqlite_counters(context, text, verb)
        return None
    else:
        effects = _statement_effects(context, text, verb)
    return None if effects == Effects() else effects


def _statement_effects(context: Context, text: str, verb: str) -> Effects:
    """Find the effects of a statement that can run code. For DO, the code is its body."""
    is_postgresql = context.engine == "postgresql"
    if verb == "DO" and is_postgresql:
        strings = (each.text for each in tokens(text, context.engine) if each.kind == "string")
        text = _unquoted(max(strings, key=len, default="''"))
    _check_trigger_state(context, text)
    codes = code_with_routines(context.catalog, text)
    is_plain = len(codes) == 1 and verb != "DO" and not _MAY_HAVE_EFFECT.search(text)
    effects = Effects() if is_plain else _code_effects(context, codes, verb)
    if is_postgresql and may_notify(context.catalog, text):
        effects.may_notify = effects.writes = True
        if len(codes) == 1 and not (effects.needs_one_shard or effects.uses_sequence):
            effects.notification = notification_of(text)
    return effects


def _unquoted(string: str) -> str:
    """Return the contents of a string literal, in dollar quotes or in single quotes."""
    if string.startswith("$"):
        size = string.index("$", 1) + 1
        return string[size:-size]
    return string[string.index("'") + 1 : -1].replace("''", "'")


def _schema_effects(context: Context, text: str) -> Effects:
    """Find the sequences or id counters that CREATE, ALTER or TRUNCATE restarts.

    The router's counter restarts if its table is truncated, or does not exist yet.
    """
    names = words(text, context.engine)
    if context.engine == "postgresql":
        return Effects(columns=_sequence_columns(context, [text]) if "restart" in names else [])
    is_truncate = first_word(text, context.engine) == "TRUNCATE"
    return Effects(
        restarted=[
            table.name
            for table in context.map.tables.values()
            if table.scheme != "unsharded" and table.name.lower() in names
            if is_truncate or context.catalog.find("", table.name) is None
        ]
    )


def _check_sqlite_counters(context: Context, text: str, verb: str) -> None:
    """Refuse a write to `sqlite_sequence` if the router generates any AUTOINCREMENT ids."""
    if verb in _ROW_WRITES and re.search(
        r"(?i)(INTO|UPDATE|DELETE\s+FROM)\W+sqlite_sequence", text
    ):
        for table in context.map.tables.values():
            definition = context.catalog.definitions.get(f"table {table.name}", "")
            if table.scheme != "unsharded" and "AUTOINCREMENT" in definition.upper():
                raise refused(
                    f"sqlite_sequence has no effect on the ids of {table.name}",
                    "Insert a row with the wanted id, or drop the table and create it again.",
                )


def _code_effects(context: Context, codes: list[str], verb: str) -> Effects:
    """`codes` has the statement first, and then the routines and views that it uses."""
    effects = Effects()
    for code in codes:
        _scan(context, code, effects)
    effects.uses_sequence = uses_sequence(context, codes[0])
    if not (effects.has_locks or effects.uses_sequence or len(codes) > 1):
        return effects
    # `reach` finds the tables and routines that are used, also through triggers and policies.
    uses = reach(context.catalog, codes[0])
    is_sharded = any(context.table_of(each).is_sharded for each in uses.reads.values())
    effects.writes |= bool(uses.writes)
    if effects.has_locks and is_sharded:
        raise refused(
            "a statement that uses a sharded table cannot take or release an advisory lock",
            "Do that in a statement of its own.",
        )
    if effects.uses_sequence:
        if is_sharded and verb not in _ROW_WRITES and not _is_row_write(context, codes[0]):
            effects.setval = _split_setval(context, codes[0])
        effects.columns = (
            _sequence_columns(context, codes) if context.engine == "postgresql" else []
        )
    # A routine that writes may run on any shard, so it must not need a generated id.
    for name in sorted(uses.calls & context.catalog.routines.keys()) if is_sharded else ():
        if reach(context.catalog, code := context.catalog.routines[name]).writes and code in codes:
            check_stored_code(context, code, f"the routine {name}")
    return effects


def _split_setval(context: Context, text: str) -> tuple[str, str]:
    """Return a query for the arguments of `SELECT setval(...) FROM t`, and the result's name.

    `setval(name, max(id))` is the usual way to continue after loaded rows. Other forms are refused.
    """
    parts = top_level(text, context.engine)
    end = find(parts, "FROM")
    outline = " ".join(
        each.keyword or ("()" if each.kind == "group" else ".") for each in parts[:end]
    )
    if context.engine == "postgresql" and re.fullmatch(
        r"SELECT (PG_CATALOG \. )?SETVAL \(\)( AS \S+)?", outline
    ):
        arguments = next(each.text[1:-1] for each in parts if each.kind == "group")
        query = f"SELECT {arguments} {text[parts[end - 1].end :]}"
        if not uses_sequence(context, query):
            return query, parts[end - 1].text if " AS " in outline else "setval"
    raise sequence_refusal("a query on a sharded table")


def _is_row_write(context: Context, text: str) -> bool:
    """Whether a statement that starts with WITH or EXPLAIN changes rows."""
    keywords = [each.keyword for each in top_level(text, context.engine)]
    return next((each for each in keywords if each in (*_ROW_WRITES, "SELECT")), "") in _ROW_WRITES


def _sequence_columns(context: Context, codes: list[str]) -> list[tuple[Relation, Column]]:
    """The generated columns whose table or sequence is named, also in a string."""
    text = " ".join(codes).lower()
    # A parameter, whose marker has a NUL, could name any sequence, and CASCADE could reach any.
    is_named_later = "\0" in text or "cascade" in text
    columns = []
    for relation in context.catalog.relations.values():
        if relation.parent or context.table_of(relation).scheme == "unsharded":
            continue
        for column in relation.columns:
            # From `nextval('public.t_id_seq'::regclass) public.t`, this takes `t_id_seq` and `t`.
            names = re.findall(r"\w+(?=\"?(?:'|$))", f"{column.default or ''} {relation.name}")
            if column.is_auto and (is_named_later or any(each.lower() in text for each in names)):
                columns.append((relation, column))
    return columns


def _scan(context: Context, code: str, found: Effects) -> None:
    """Add the locks, settings and variables of one piece of code to `found`."""
    engine = context.engine
    all_tokens = list(without_comments(code, engine))
    if _UPDATES_SETTINGS.search(" ".join(t.text for t in all_tokens if t.kind != "string")):
        raise refused("pg_settings would change on only one shard", "Use SET or set_config().")
    for name, arguments in _calls(code, all_tokens, engine):
        if _UNSUPPORTED.fullmatch(name):
            raise _unsupported(f"{name}()")
        if _TRANSACTION_LOCK.fullmatch(name):
            found.has_transaction_lock = True
        elif _SESSION_LOCK.fullmatch(name):
            found.session_locks.append(_constant(split_list(arguments, engine), 0, engine))
        elif name == "set_config" and engine == "postgresql":
            found.settings.append(_setting(split_list(arguments, engine)))
        if engine == "postgresql" and name in context.catalog.volatile:
            found.needs_transaction |= not (
                _HARMLESS.fullmatch(name) or _SESSION_LOCK.fullmatch(name)
            )
            found.writes |= bool(_WRITING.fullmatch(name))
    if context.is_mysql:
        found.variables.update(assigned_variables(all_tokens))
    else:
        found.settings += _set_commands(all_tokens)


def _calls(code: str, found: list[Token], engine: str) -> Iterator[tuple[str, str]]:
    """The name of each function, with the text of its arguments."""
    opened = []
    for index, token in enumerate(found):
        if token.text == "(":
            opened.append(index)
        elif token.text == ")" and opened:
            start = opened.pop()
            if start and found[start - 1].kind in ("word", "quoted"):
                name = identifier(found[start - 1], engine).lower()
                yield name, code[found[start].end : token.start]


def _constant(arguments: list[str], index: int, engine: str) -> Constant | None:
    """Return argument `index` without a trailing cast, or None if it is computed or missing."""
    text = re.sub(r"(?i)\s*::\s*(text|varchar|bool(ean)?)$", "", "".join(arguments[index:][:1]))
    if text.upper() in ("TRUE", "FALSE"):
        return Constant(literal=text.upper() == "TRUE")
    return constant_of(text, engine)


def _setting(arguments: list[str]) -> tuple[Constant, Constant]:
    """Return the name and the `is_local` argument of a call of set_config()."""
    name = _constant(arguments, 0, "postgresql")
    is_local = _constant(arguments, 2, "postgresql")
    if name is None or is_local is None:
        raise refused(
            "set_config() cannot reach the other shards if its name or scope is computed",
            "Give its first and third arguments as literals or parameters.",
        )
    return name, is_local


def _set_commands(found: list[Token]) -> Iterator[tuple[Constant, Constant]]:
    """The SET and RESET statements in the code of a PostgreSQL routine."""
    texts = ["", *(each.keyword or each.text for each in found), ";"]
    for index in range(1, len(texts) - 1):
        word = texts[index]
        is_first = texts[index - 1] in _BEFORE_STATEMENT
        if is_first and word in ("LISTEN", "UNLISTEN", "DISCARD") and texts[index + 1].isalnum():
            raise _unsupported(word)
        if is_first and word in ("SET", "RESET"):
            statement = " ".join(texts[index : texts.index(";", index)])
            # Captures the scope and the setting. ALL and other forms of several words are refused.
            name = re.match(
                r"\w+ (LOCAL |SESSION )?(TIME ZONE|ROLE\b|[\w\" .]+?(?= =| TO |$))", statement
            )
            if (
                name is None
                or name[2] == "ALL"
                or re.search(r"\w \w", name[2].replace("TIME ", ""))
            ):
                raise _unsupported(f"{' '.join(statement.split()[:2])} in a routine")
            setting = re.sub('[ "]', "", name[2]).lower()
            yield Constant(literal=setting), Constant(literal=name[1] == "LOCAL ")


def assigned_variables(found: list[Token]) -> Iterator[str]:
    """The MySQL variables that the code may assign, as `@name` or `@@name`.

    These are the targets of `:=`, INTO and SET, and the arguments of CALL. Strings and quoted names
    are first written in hexadecimal, so that their contents cannot match a pattern.
    """
    text = " ".join(
        f"`{identifier(each, 'mysql').encode().hex()}`"
        if each.kind in ("string", "quoted")
        else each.text
        for each in found
    )
    # Join the tokens of each variable again, so that `@ @ session . x` becomes `@@x`.
    text = re.sub(r"(?i)@ @ (?:(?:session|local) \. )?", "@@", text.replace("\n", " "))
    text = re.sub(r"@ (`\w*`|[\w$]+(?: \. [\w$]+)*)", lambda name: name[0].replace(" ", ""), text)
    targets = re.findall(r"(@\S+) : =", text)
    for listed in re.findall(r"(?i)\bINTO ((?:\S+ , )*\S+)|\bCALL ([^;]*)", text):
        targets += re.findall(r"(?<!@)@[^@\s]+", "".join(listed))
    for statement in re.findall(
        r"(?i)(?:^|(?:;|\b(?:BEGIN|THEN|ELSE|LOOP|DO|REPEAT)) )SET ([^;]*)", text
    ):
        # Remove all parentheses with their contents, so that only the SET list's commas remain.
        flat = statement
        while (shorter := re.sub(r"\([^()]*\)", "", flat)) != flat:
            flat = shorter
        for scope, name in re.findall(r"(?i)(?:^|, )(SESSION |LOCAL )?(\S+) (?:: )?=", flat):
            if name.startswith("@"):
                targets.append(name)
            elif scope or name.lower() in _SYSTEM_VARIABLES:
                targets.append(f"@@{name}")
    for name in targets:
        is_quoted = name.startswith("@`")
        name = f"@{bytes.fromhex(name[2:-1]).decode()}" if is_quoted else name
        yield name.lower()


_SYSTEM_VARIABLES = ("time_zone", "foreign_key_checks", "unique_checks", "group_concat_max_len")
"""Without a scope, a name in a routine's SET may be a local variable. These hardly are."""


def _check_trigger_state(context: Context, text: str) -> None:
    """Refuse a statement that reads a variable or setting which a trigger sets.

    What a trigger sets stays on the shard of its row.
    """
    lowered = text.lower()
    if "@" not in text and "current_setting" not in lowered:
        return
    for relation in context.catalog.relations.values():
        if context.table_of(relation).scheme == "unsharded":
            continue
        for trigger, code in relation.triggers.items():
            all_tokens = list(without_comments(code, context.engine))
            names = set(assigned_variables(all_tokens)) if context.is_mysql else set()
            names.update(re.findall(r"set_config\s*\(\s*('[\w.]+')", code.lower()))
            if used := [each for each in names if re.search(rf"{re.escape(each)}(?!\w)", lowered)]:
                raise refused(
                    f"the trigger {trigger} sets {min(used)} separately on each shard",
                    "Let the trigger store the value in a table.",
                )


def _unsupported(what: str) -> Exception:
    return refused(
        f"{what} would affect only one shard's session", "Use a connection to that shard's own URL."
    )
