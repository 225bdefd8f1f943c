"""Finds the shard key in each call of a routine that is declared to concern one key.

If `balance` is declared with its parameter `account` as the key, the result for both `balance(7,
'EUR')` and `balance(currency => 'EUR', account => 7)` is the text `7` with its offset in the
statement. `keyed.py` routes by it.
"""

from typing import NamedTuple

from primacy.sharding.map.model import Table
from primacy.sharding.query.catalog.model import RoutineDeclaration
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import identifier, without_comments
from primacy.sqlwire.lexer import Token


class KeyArgument(NamedTuple):
    """The key in one call: its text and offset, and the sharded table whose key it is."""

    routine: str
    table: Table
    text: str
    start: int


def key_arguments(context: Context, text: str) -> list[KeyArgument]:
    declarations = context.catalog.declarations
    tokens = list(without_comments(text, context.engine)) if declarations else []
    calls = []
    for index, token in enumerate(tokens[:-1]):
        if token.kind not in ("word", "quoted") or tokens[index + 1].text != "(":
            continue
        declared = declarations.get(identifier(token, context.engine).lower())
        if declared and declared.parameter and declared.name in context.catalog.routines:
            table = context.map.table(declared.table)
            if table is None or not table.is_sharded:
                raise refused(
                    f"{declared.name} is declared for {declared.table}, which is not sharded",
                    "Change its declaration with `primacy shard function`.",
                )
            key = _key(context, declared, _arguments(tokens, index + 2))
            start = key[0].start
            calls.append(KeyArgument(declared.name, table, text[start : key[-1].end], start))
    return calls


def _arguments(tokens: list[Token], start: int) -> list[list[Token]]:
    """Divide the tokens from `start` up to the closing parenthesis into arguments."""
    arguments: list[list[Token]] = [[]]
    depth = 0
    for token in tokens[start:]:
        depth += (token.text in ("(", "[")) - (token.text in (")", "]"))
        if depth < 0:
            break
        if token.text == "," and not depth:
            arguments.append([])
        else:
            arguments[-1].append(token)
    return arguments


def _key(
    context: Context, declared: RoutineDeclaration, arguments: list[list[Token]]
) -> list[Token]:
    """Return the tokens of the key's argument, given by position or by name, or refuse the call."""
    # Each overload is the list of its parameters' names. All must have the key in one position.
    overloads = context.catalog.parameters.get(declared.name, [])
    positions = {declared.position(each) for each in overloads}
    if len(positions) == 1 and (position := positions.pop()) is not None:
        for index, argument in enumerate(arguments):
            # A named argument is the name, two symbols, and from the fourth token on the value.
            is_named = "".join(each.text for each in argument[1:3]) in ("=>", ":=")
            name = identifier(argument[0], context.engine).lower() if is_named else None
            if is_named and argument[3:] and all(name == each[position] for each in overloads):
                return argument[3:]
            if argument and not is_named and index == position:
                return argument
    raise refused(
        f"the call of {declared.name} does not give its shard key, the parameter"
        f" {declared.parameter}",
        "Pass it explicitly. All overloads must have it in the same position.",
    )
