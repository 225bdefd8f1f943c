"""`primacy locks`: list the held locks, or break one."""

from typing import Annotated

import msgspec
import typer

from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.cli.store_option import StoreOption, chosen_locks
from primacy.coordination.lock_backend import Holder
from primacy.errors import AlreadyDone

app = typer.Typer(help="List and break locks.", no_args_is_help=True)

ElectionsOption = Annotated[
    bool, typer.Option("--elections", help="Act on elections instead of locks.")
]


@app.command(name="list")
def list_(
    *,
    elections: ElectionsOption = False,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show each held lock with its holder and token."""

    async def read() -> list[Holder]:
        async with chosen_locks(store, config, "elections" if elections else "locks") as locks:
            return await locks.holders()

    holders = run_to_end(read())
    if as_json:
        echo_json({"locks": msgspec.to_builtins(holders)})
    else:
        echo("\n".join(map(_line, holders)) or _nothing_held(elections=elections))


@app.command(name="break")
def break_(
    *,
    name: Annotated[str, typer.Argument(help="The lock's name.")],
    elections: ElectionsOption = False,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take a lock away from its holder.

    The holder finds out at its next renewal, so it may briefly run beside the next one.
    """

    async def remove() -> Holder:
        async with chosen_locks(store, config, "elections" if elections else "locks") as locks:
            locks.check_name(name)
            if (holder := await locks.holder(name)) is None:
                raise AlreadyDone(f"{name!r} is not held. {_where_to_look(elections=elections)}")
            await locks.break_lock(name)
            return holder

    holder = run_to_end(remove())
    if as_json:
        echo_json({"broken": msgspec.to_builtins(holder)})
    else:
        echo(f"Broke {_line(holder)}")


def _nothing_held(*, elections: bool) -> str:
    if elections:
        return "Nothing is held. To list locks instead of elections, leave out --elections."
    return "Nothing is held. To list elections instead of locks, add --elections."


def _where_to_look(*, elections: bool) -> str:
    if elections:
        return "See `primacy locks list --elections`. For a lock, leave out --elections."
    return "See `primacy locks list`. For an election, add --elections."


def _line(holder: Holder) -> str:
    token = "" if holder.token is None else f", token {holder.token}"
    return printable(f"{holder.name}: held by {holder.value or 'an unnamed client'}{token}")
