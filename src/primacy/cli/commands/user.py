"""`primacy user`: manage SQL users and store users on a running cluster.

A *SQL user* logs in to the SQLite engine with a password, of which only a hash, the *verifier*, is
kept. A *store user* has a certificate, and rights on prefixes of the store's keys.
"""

import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.commands.users import checked_file_name, checked_user, new_verifier
from primacy.cli.current_nodes import current_config
from primacy.cli.format import Json, complain, console, echo, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.embedded.access import Grants
from primacy.engines.sqlite.users import User
from primacy.errors import AlreadyDone, NotFound, Rejected
from primacy.node.store.access import store_of
from primacy.security import users
from primacy.security.records import Records
from primacy.sqlwire.scram import verifier_of
from primacy.textfile import read_first_line

app = typer.Typer(help="Manage SQL users and store users.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(help="The user's name.")]
PasswordOption = Annotated[Path | None, typer.Option(help="File whose first line is the password.")]
FEED_HELP = "Allow reading the change feed, which also has deleted rows."
_FEED_RIGHTS = {"all": ", change feed", "links": ", change feed for links", "none": ""}


@app.command("list")
def list_users(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the SQL users and the store users with their rights."""
    cluster = current_config(config)
    sql = sorted(_run(cluster, lambda records: users.sql_users(cluster, records)).items())
    store = _run(cluster, lambda records: users.store_users(records.store)).items()
    if as_json:
        sql_json: Json = [
            {
                "name": name,
                "is_read_only": user.is_read_only,
                "feed": user.feed,
                "has_old_password": bool(user.old_verifier),
            }
            for name, user in sql
        ]
        store_json = [{"name": name, "read": g.read, "write": g.write} for name, g in store]
        echo_json({"sql": sql_json, "store": store_json})
        return
    rows = [
        [
            name,
            "SQL, two passwords" if user.old_verifier else "SQL",
            ("read-only" if user.is_read_only else "read-write") + _FEED_RIGHTS[user.feed],
        ]
        for name, user in sql
    ]
    rows += [[name, "store", _described(grants)] for name, grants in store]
    console().print(table(("user", "kind", "rights"), rows))


@app.command()
def add(
    name: NameArgument,
    *,
    read_only: Annotated[bool, typer.Option("--read-only", help="Allow only queries.")] = False,
    feed: Annotated[bool, typer.Option("--feed", help=FEED_HELP)] = False,
    password_file: PasswordOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Add a SQL user. Without --password-file, a password is generated and shown once."""
    generated = "" if password_file else secrets.token_hex(16)
    password = read_first_line(password_file) if password_file else generated
    new = User(new_verifier(password), read_only, feed="all" if feed else "none")

    def change(user: User | None) -> User:
        if user is None:
            return new
        is_same = (user.is_read_only, user.feed) == (new.is_read_only, new.feed)
        if is_same and (generated or _has_password(user, password)):
            raise AlreadyDone(f"user {name} exists")
        raise Rejected(f"user {name} already exists", hint="Change it with `primacy user set`.")

    _change_sql(config, checked_user(name), change, "Added", password=generated, as_json=as_json)


@app.command("set")
def set_user(  # noqa: PLR0913 - one parameter per option.
    name: NameArgument,
    *,
    read_only: Annotated[
        bool | None, typer.Option("--read-only/--read-write", help="The user's new rights.")
    ] = None,
    feed: Annotated[bool | None, typer.Option("--feed/--no-feed", help=FEED_HELP)] = None,
    password_file: PasswordOption = None,
    keep_old: Annotated[
        bool, typer.Option("--keep-old", help="Let the present password work beside the new one.")
    ] = False,
    drop_old: Annotated[
        bool, typer.Option("--drop-old", help="End the password that --keep-old has kept.")
    ] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change a SQL user's password or rights.

    Connections are closed if their rights change or their password no longer works.
    """
    if read_only is None and feed is None and password_file is None and not drop_old:
        raise Rejected(
            "nothing to change",
            hint="Use --password-file, --read-only, --read-write, --feed or --drop-old.",
        )
    if keep_old and (drop_old or password_file is None):
        raise Rejected("--keep-old needs a new password", hint="Use it with only --password-file.")
    password = read_first_line(password_file) if password_file else ""
    verifier = new_verifier(password) if password_file else None

    def change(user: User | None) -> User:
        was = _existing(name, user)
        if read_only and not was.is_read_only:  # "Only queries" ends every other right.
            was = was._replace(feed="none")
        if read_only is not None:
            was = was._replace(is_read_only=read_only)
        if feed is not None:
            was = was._replace(feed="all" if feed else "none")
        if keep_old:
            return _with_second_password(name, was, password)
        # A new password without --keep-old also ends any older one.
        old = None if verifier or drop_old else was.old_verifier
        if verifier is not None and not _has_password(was, password):
            was = was._replace(verifier=verifier)
        return was._replace(old_verifier=old)

    _change_sql(config, name, change, "Changed", as_json=as_json)


@app.command()
def remove(name: NameArgument, *, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Remove a SQL user and close its connections."""
    _change_sql(config, name, lambda _: None, "Removed", as_json=as_json)


@app.command()
def grant(
    name: NameArgument,
    *,
    read: Annotated[list[str] | None, typer.Option(help="A key prefix to read and watch.")] = None,
    write: Annotated[list[str] | None, typer.Option(help="A key prefix to read and write.")] = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Let a store user use key prefixes. `primacy certs issue --user` makes its certificate."""
    if not read and not write:
        raise Rejected("no prefix was given", hint="Use --read PREFIX or --write PREFIX.")

    def change(was: Grants) -> Grants:
        reads = {*was.read, *(read or ())}
        writes = {*was.write, *(write or ())}
        return Grants(tuple(sorted(reads)), tuple(sorted(writes)))

    _change_grants(config, name, change, as_json=as_json)


@app.command()
def revoke(
    name: NameArgument,
    *,
    prefix: Annotated[str | None, typer.Option(help="Revoke only this prefix.")] = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take key prefixes away from a store user, also on its open connections."""

    def change(was: Grants) -> Grants:
        # Without --prefix, nothing is left.
        return Grants(
            tuple(each for each in was.read if prefix not in (None, each)),
            tuple(each for each in was.write if prefix not in (None, each)),
        )

    _change_grants(config, name, change, as_json=as_json)


def _change_sql(
    config: Path | None,
    name: str,
    change: Callable[[User | None], User | None],
    verb: str,
    *,
    password: str = "",
    as_json: bool,
) -> None:
    """Apply `change` to a SQL user, and report that with `verb`.

    `change` gets the present user, or None, and returns the new one, or None to remove it.
    `password` is a generated one that must be shown.
    """
    cluster = current_config(config)
    change = _unless_unchanged(name, change)
    pending = _run(cluster, lambda records: users.change_sql_user(cluster, records, name, change))
    if cluster.users_path is None and cluster.tls.mode != "require":
        complain(
            "note: clients can still connect without a password."
            ' To prevent that, set tls.mode = "require" or sqlite.users_file.'
        )
    if pending:
        complain(f"note: not yet applied on {', '.join(pending)}; see `primacy status`.")
    if as_json:
        echo_json({"name": name, "password": password or None, "pending_nodes": pending})
    else:
        echo(f"{verb} user {name}." + (f" Password: {password}" if password else ""))


def _change_grants(
    config: Path | None, name: str, change: Callable[[Grants], Grants], *, as_json: bool
) -> None:
    cluster = current_config(config)
    name = checked_file_name(name)
    change = _unless_unchanged(name, change)
    grants = _run(cluster, lambda records: users.change_grants(records.store, name, change))
    if cluster.tls.mode != "require":
        complain('note: until tls.mode = "require", a client without a certificate has all rights.')
    if as_json:
        echo_json({"name": name, "read": grants.read, "write": grants.write})
    else:
        echo(f"{name}: {_described(grants)}")


def _unless_unchanged[T](name: str, change: Callable[[T], T]) -> Callable[[T], T]:
    def checked(was: T) -> T:
        if (now := change(was)) == was:
            raise AlreadyDone(f"{name} is like that" if was else f"there is no SQL user {name}")
        return now

    return checked


def _run[T](config: Config, work: Callable[[Records], Awaitable[T]]) -> T:
    async def run() -> T:
        async with store_of(config) as store:
            return await work(Records(store, config.base_secret(), SystemClock()))

    return run_to_end(run())


def _existing(name: str, user: User | None) -> User:
    if user is None:
        raise NotFound(f"there is no SQL user {name!r}", hint="See `primacy user list`.")
    return user


def _has_password(user: User, password: str) -> bool:
    salt, iterations = user.verifier.salt, user.verifier.iterations
    return verifier_of(password, salt=salt, iterations=iterations) == user.verifier


def _with_second_password(name: str, user: User, password: str) -> User:
    """Give the user a new password, and keep the present one as the old.

    The new verifier has the same salt, so that an unchanged password is recognised.
    """
    new = verifier_of(password, salt=user.verifier.salt, iterations=user.verifier.iterations)
    if new == user.verifier:
        return user  # The command was repeated.
    if user.old_verifier is not None:
        raise Rejected(
            f"user {name} already has two passwords",
            hint=f"When no client uses the older one, run `primacy user set {name} --drop-old`.",
        )
    return user._replace(verifier=new, old_verifier=user.verifier)


def _described(grants: Grants) -> str:
    rights = [f"read {each!r}" for each in grants.read]
    return ", ".join(rights + [f"write {each!r}" for each in grants.write]) or "no rights"
