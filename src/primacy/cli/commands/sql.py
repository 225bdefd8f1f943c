"""`primacy sql`: opens a SQL shell on a cluster.

There are three kinds of shell, which are considered in this order:

1. With `--admin`, the database's own client runs as the superuser on the primary.
2. For a PostgreSQL, MySQL or MariaDB cluster without shards, that client replaces this process.
3. A URL, a SQLite cluster and a sharded database get primacy's shell (`sql_shell.py`).
"""

import asyncio
import getpass
import os
import re
import shlex
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

import primacy
from primacy.cli.commands.sql_script import SCRIPT_BYTES_MAX, ScriptRunner
from primacy.cli.commands.sql_shell import Shell
from primacy.cli.commands.users import checked_user, user_line
from primacy.cli.format import complain, echo
from primacy.cli.options import JsonOption, loaded, run_to_end
from primacy.config import Config
from primacy.config.loader import path_of
from primacy.driver.connection import Connection
from primacy.driver.target import target_of
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.node.adapter import adapter_for
from primacy.node.store.access import store_of
from primacy.node.tags import tag_url, tagged
from primacy.sharding import MAP_KEY
from primacy.sqlwire.shards import FENCE_TABLE
from primacy.textfile import decode_text, read_first_line, read_stream, stray_space_hint
lazy from primacy.cli.admin_client import run_admin_client
lazy from primacy.cli.commands.shard.shell import ShardedShell
lazy from primacy.cli.native_clients import ClientOptions, run_client
lazy from primacy.operations.sharding import sharded_url

DEFAULT_URL = "primacy://127.0.0.1/"
STORE_TIMEOUT_S = 3.0
HISTORY = Path("~/.primacy_sql_history")
HISTORY_LINES_MAX = 2000
_CR_AS_LINE_END = re.compile(r"(?:;\s*|--[^\r']*|\A\s*(?:--|\.)[^\r]*)\r(?!\n)")
"""A CR without LF after a statement, a comment or a command of the shell."""

UrlArgument = Annotated[
    str | None,
    typer.Argument(
        help="primacy://USER@HOST1,HOST2:PORT/DATABASE?option=value",
        show_default=f"the cluster of the configuration file, else {DEFAULT_URL}",
    ),
]
ClusterOption = Annotated[
    Path | None,
    typer.Option("--config", help="The cluster's configuration file, or its directory."),
]
UserOption = Annotated[str, typer.Option(help="User name, when connecting by configuration file.")]
DatabaseOption = Annotated[
    str, typer.Option("--database", "-d", help="Database to open on PostgreSQL, MySQL or MariaDB.")
]
AdminOption = Annotated[
    bool,
    typer.Option(
        "--admin",
        help="Log in as the superuser of PostgreSQL, MySQL or MariaDB, on the primary's socket:"
        " on its host, or through the SSH login of `deploy`.",
    ),
]
ReadOption = Annotated[
    bool, typer.Option("--read", help="Connect to the read-only ports from the configuration file.")
]
TagOption = Annotated[
    str, typer.Option(help="Read from a replica with this purpose, such as analytics.")
]
CommandOption = Annotated[
    list[str] | None,
    typer.Option(
        "--command", "-c", help="Run this SQL and exit, as psql's -c does. Can be repeated."
    ),
]
PasswordFileOption = Annotated[
    Path | None, typer.Option(help="File whose first line is the password.")
]
NewUserOption = Annotated[
    str | None, typer.Option(help="Print a users file entry for this name, without connecting.")
]


def sql(  # noqa: PLR0913 - typer needs one parameter per option.
    url: UrlArgument = None,
    *,
    config: ClusterOption = None,
    user: UserOption = "",
    database: DatabaseOption = "",
    is_admin: AdminOption = False,
    is_read: ReadOption = False,
    tag: TagOption = "",
    command: CommandOption = None,
    password_file: PasswordFileOption = None,
    new_user: NewUserOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run SQL from -c, from a pipe, or interactively.

    On a PostgreSQL, MySQL or MariaDB cluster that is not sharded, this opens the database's own
    client, whose commands, output and exit status then apply.
    """
    if new_user is not None:
        checked_user(new_user)
        echo(user_line(new_user, _new_password(password_file)))
        return
    _refuse_configuration_files(command or [])
    if is_admin:
        if any((url, user, password_file, is_read, tag, as_json)):
            raise Rejected(
                "--admin cannot be combined with a URL, --user, --password-file, --read, --tag or"
                " --json",
                hint="It opens the database's own client on the primary, and needs no password.",
            )
        _run_as_admin(loaded(config), database, command or [])
    if url is None and (cluster := _cluster_with_own_client(config, tag)):
        if as_json:
            raise Rejected("the database's own client prints no JSON", hint="Leave --json out.")
        run_client(
            cluster, ClientOptions(user, password_file, database, is_read, tag, command or ())
        )
    if database:
        raise Rejected("this cluster or URL has only one database", hint="Leave --database out.")
    is_from_config = url is None
    url = _resolve_url(url, config, user, is_read=is_read or bool(tag))
    connection = _connect(tag_url(loaded(config), tag, url) if tag else url, password_file)
    try:
        shell = _shell(connection, is_json=as_json)
        if is_from_config:
            _warn_of_single_shard(connection, config)
        _run(shell, connection, url, command or [])
    finally:
        if connection.in_transaction and not connection.is_aborted:
            complain("the open transaction did not reach a COMMIT and was rolled back")
        connection.close()


def _run(shell: Shell, connection: Connection, url: str, commands: list[str]) -> None:
    if not commands and sys.stdin.isatty():
        _run_interactive(shell)
        return
    is_sharded = type(shell) is not Shell
    # Unless the URL sets a timeout of its own, raise the server's time limits.
    if not is_sharded and target_of(url).is_patient:
        shell.raise_time_limits()  # A script does not leave its transaction idle.
    with shell.script():
        if commands:
            _run_commands(shell, commands)
        else:
            _run_piped(shell, connection)


def _run_as_admin(config: Config, database: str, commands: list[str]) -> NoReturn:
    _refuse_store_only(config)
    if config.engine.is_builtin:
        raise Rejected(
            "a SQLite cluster has no superuser, since every user who may write can run any SQL",
            hint="Leave --admin out. `primacy user` manages the users.",
        )
    if run_to_end(_holds_shard_map(config)):
        complain("warning: --admin connects to this cluster only, and not to the other shards")
    run_admin_client(config, ClientOptions(database=database, commands=commands))


def _refuse_store_only(config: Config) -> None:
    if config.store.only:
        raise Rejected("a store-only cluster has no database", hint="Use `primacy kv`.")


def _refuse_configuration_files(commands: list[str]) -> None:
    """In every other command, `-c` names the configuration file."""
    if any(re.fullmatch(r"\S+\.toml", each) for each in commands):
        raise Rejected("-c takes SQL in this command", hint="Name the file with --config.")


def _cluster_with_own_client(config: Path | None, tag: str) -> Config | None:
    """Return the configuration if psql or mysql should be opened, and None for primacy's shell."""
    if config is None and not tag and not path_of(None).exists():
        return None
    cluster = loaded(config)
    # This only checks that the tag exists.
    if tag:
        tagged(cluster, tag)
    _refuse_store_only(cluster)
    if cluster.engine.is_builtin:
        return None
    is_sharded = not tag and run_to_end(_holds_shard_map(cluster))
    if is_sharded is None:
        complain("warning: the store did not answer; if this cluster is sharded, this is one shard")
    return None if is_sharded else cluster


def _resolve_url(url: str | None, config: Path | None, user: str, *, is_read: bool) -> str:
    """Return the URL that was given, or else that of the configured cluster or sharded database.

    With neither, it is `DEFAULT_URL`. Raises `Rejected` if the argument is SQL or a file name.
    """
    # It begins with a word and a space, or with a command of the shell such as `.tables`.
    if url and (re.match(r"\s*\w+\s|\.\w", url) or url.endswith(";")):
        raise Rejected(
            "the argument must be a URL, but this looks like SQL",
            hint=f"Pass SQL with -c: primacy sql -c {shlex.quote(url)}",
        )
    if url and "://" not in url and url.endswith((".sql", ".db", ".sqlite", ".sqlite3", ".csv")):
        hints = {
            "sql": f"To run a script, write: primacy sql < {shlex.quote(url)}",
            "csv": "To load it, use the shell's command .import FILE TABLE.",
        }
        from_file = f"To start a cluster from it, run: primacy up --from {shlex.quote(url)}"
        hint = hints.get(url.rpartition(".")[2], from_file)
        raise Rejected("the argument must be a URL, but this is a file name", hint=hint)
    # No option asks for a configuration file, and either a URL is given or no such file exists.
    if config is None and not user and not is_read and (url or not path_of(None).exists()):
        if not url:
            complain(f"no cluster is configured here (see `primacy up`); trying {DEFAULT_URL}")
        return url or DEFAULT_URL
    if url is not None:
        raise Rejected(
            "a URL cannot be combined with --config, --tag, --user or --read",
            hint="Name the cluster in one way.",
        )
    cluster = loaded(config)
    if not run_to_end(_holds_shard_map(cluster)):
        return adapter_for(cluster).url(cluster, user=user, is_read=is_read)
    if is_read:
        raise Rejected("a sharded database reads from its primaries", hint="Leave --read out.")
    sharded = sharded_url(cluster)
    return (replace(sharded, user=user, secret="") if user else sharded).render()


async def _holds_shard_map(config: Config) -> bool | None:
    """Whether the cluster's store has a shard map.

    Returns None if the store cannot be read, so that an ordinary cluster can still be reached.
    """
    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(STORE_TIMEOUT_S), store_of(config) as store:
            return bool((await store.range(MAP_KEY)).items)
    return None


def _shell(connection: object, *, is_json: bool) -> Shell:
    if isinstance(connection, Connection):
        return Shell(connection, is_json=is_json)
    return ShardedShell(connection, is_json=is_json)


def _warn_of_single_shard(connection: object, config: Path | None) -> None:
    """Warn if the configuration file has led to just one shard of a sharded database.

    Raises `Unavailable` instead if the store's silence may be the cause.
    """
    # Only a shard has this table.
    sql = f"SELECT 1 FROM sqlite_schema WHERE name = '{FENCE_TABLE}'"
    if isinstance(connection, Connection) and connection.execute(sql).fetchall():
        if run_to_end(_holds_shard_map(loaded(config))) is not False:
            raise Unavailable(
                "this cluster is a shard, and its store did not answer",
                hint="Try again, or pass the URL that `primacy shard url` prints.",
            )
        complain(
            "warning: connected to one shard only; `primacy shard url` gives the whole database"
        )


def _connect(url: str, password_file: Path | None) -> Connection:
    options: dict[str, Any] = {}
    # Only the login is needed, so a sharded URL is parsed as an ordinary one.
    target = target_of(re.sub(r"^primacy\+shards(://[^/]*).*", r"primacy\1shards", url))
    if password_file is not None:
        options["password"] = read_first_line(password_file)
    elif target.user and not target.password and sys.stdin.isatty():
        options["password"] = getpass.getpass(f"password of {target.user}: ")
    try:
        return primacy.connect(url, isolation_level=None, **options)
    except Rejected as error:
        if hint := stray_space_hint(options.get("password", "")):
            raise Rejected(error.what, hint=f"{error.hint} {hint}") from error
        raise


def _run_commands(shell: Shell, commands: list[str]) -> None:
    runner = ScriptRunner(shell)
    for text in commands:
        runner.run(decode_text(os.fsencode(text), "the SQL", keep_newlines=True))


def _run_piped(shell: Shell, connection: Connection) -> None:
    """Run the script on standard input, which must end every transaction that it begins."""
    script = _standard_input()
    shell.prepare_for_script(script)
    ScriptRunner(shell).run(script)
    if connection.in_transaction:
        connection.rollback()
        raise Rejected(
            "the script ended inside a transaction, which was rolled back",
            hint="Check that the script is complete and ends with COMMIT.",
        )


def _standard_input() -> str:
    text = read_stream(
        sys.stdin.buffer, "the SQL input", bytes_max=SCRIPT_BYTES_MAX, keep_newlines=True
    )
    if "\n" not in text.rstrip() and _CR_AS_LINE_END.search(text):
        complain("warning: the lines of the SQL input end in CR alone; reading each CR as LF")
        return text.replace("\r", "\n")
    return text


def _run_interactive(shell: Shell) -> None:
    """Prompt for statements until the end of input, continuing after errors."""
    import readline  # noqa: PLC0415 - importing it changes how standard input behaves.

    runner = ScriptRunner(shell)
    history = HISTORY.expanduser()
    with suppress(OSError):  # The shell also works without a history file.
        readline.read_history_file(history)
    readline.set_history_length(HISTORY_LINES_MAX)
    echo(f"{shell.banner}  .help for help, Ctrl-D to leave")
    try:
        while not shell.is_over:
            text = _read_statement(shell)
            if text is None:
                break
            if not text:
                continue
            try:
                runner.run(text)
            except PrimacyError as error:
                complain(str(error))
            except KeyboardInterrupt:
                complain("interrupted")
    finally:
        try:
            readline.write_history_file(history)
        except OSError as error:
            complain(f"note: cannot save the history in {history}: {error.strerror}")


def _read_statement(shell: Shell) -> str | None:
    """Read lines until they form a complete statement.

    Return None at the end of input, and "" for an empty line or Ctrl-C.
    """
    lines: list[str] = []
    while True:
        try:
            lines.append(input(shell.prompt if not lines else "   ...> "))
        except EOFError:
            echo("")
            return None
        except KeyboardInterrupt:
            echo("")
            return ""
        text = "\n".join(lines).strip()
        if not text or text.startswith(".") or shell.is_complete(text):
            return text


def _new_password(password_file: Path | None) -> str:
    if password_file is not None:
        return read_first_line(password_file)
    password = getpass.getpass("password: ")
    if getpass.getpass("again: ") != password:
        raise Rejected("the two passwords differ", hint="Try again.")
    return password
