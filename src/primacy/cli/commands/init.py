"""`primacy init`: write the configuration, secrets and certificates of a new cluster.

The options are validated before anything is written. An existing configuration file, secret or CA
is never overwritten. With TLS, each node gets a *bundle*: a directory with its configuration and
keys. With `--from`, the data is copied beside the configuration, as the first primary's *seed*.
"""

import re
import secrets
import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Annotated

import tomlkit
import typer

from primacy.cli.commands.users import FILE_NAME, FILE_NAME_RULE, user_line
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.init_file import (
    USERS_FILE,
    InitOptions,
    checked,
    completed,
    preset_explanation,
    rendered,
)
from primacy.cli.init_secrets import GivenFiles
from primacy.cli.isolation import IsolateOption, isolation
from primacy.cli.next_steps import first_step, next_steps
from primacy.cli.options import (
    AcceptDifferencesOption,
    BackupOption,
    ExternalStoreOption,
    JsonOption,
    SetOption,
    SourceOption,
)
from primacy.cli.progress import progress_printer
from primacy.config import (
    DEFAULT_ENGINE,
    ENGINE_KEYS,
    ENGINES,
    Config,
    ConfigRejected,
    Problem,
    path_of,
    warnings,
)
from primacy.config.presets import PRESETS, PresetName
from primacy.config.sections import PORTS_PER_NODE
from primacy.engines.first_user import FirstUser
from primacy.errors import AlreadyDone
from primacy.local.options import merged, parse_setting
from primacy.node.adapter import server_setting_problems
from primacy.node.seeding import confirm_seed, stage
from primacy.operations.backup.restored import restored_settings
from primacy.runtime.files import create_file
from primacy.security import bundles
from primacy.security.bundles import TOKEN_FILE, create_secret
from primacy.textfile import read_first_line
lazy from primacy.operations.backup.access import check_directory_unused

PASSWORD = re.compile(r"[ -~]{1,128}")
PASSWORD_RULE = "must have 1 to 128 printable ASCII characters in its first line"

NameOption = Annotated[str, typer.Option(help="The cluster's name.")]
NodeOption = Annotated[list[str], typer.Option(help="NAME=HOST of a data node. Repeat for each.")]
WitnessOption = Annotated[
    list[str] | None,
    typer.Option(
        help="NAME=HOST of a voter without data. With only two data nodes, writes wait while"
        " either is down, unless you pass --degrade."
    ),
]
EngineOption = Annotated[str, typer.Option(help=f"Database engine: {', '.join(ENGINES)}.")]
ServerVersionOption = Annotated[
    str,
    typer.Option(
        help="The server's major version, such as 18 or 11.8.", show_default="that of the hosts"
    ),
]
ProfileOption = Annotated[str, typer.Option(help="Timing profile: default, fast or wan.")]
PresetOption = Annotated[
    PresetName | None,
    typer.Option(case_sensitive=False, help="Choose durability and objectives for a workload."),
]
SiteOption = Annotated[list[str] | None, typer.Option(help="NAME=SITE of a node. Repeat for each.")]
DrSiteOption = Annotated[str, typer.Option(help="The location to keep for disaster recovery.")]
AcksOption = Annotated[
    str | None,
    typer.Option(
        help="Replicas that must hold a write: a number, quorum or all.",
        show_default="1; 0 for a single node",
    ),
]
DegradeOption = Annotated[
    bool, typer.Option("--degrade", help="Accept writes without replicas after a timeout.")
]
StateDirOption = Annotated[str, typer.Option(help="Parent of the nodes' data directories.")]
InsecureOption = Annotated[
    bool,
    typer.Option(
        "--insecure", help="Use non-loopback addresses without TLS and without authentication."
    ),
]
TlsOption = Annotated[
    bool, typer.Option("--tls", help="Use TLS even if all nodes are on loopback.")
]
BasePortOption = Annotated[
    int | None, typer.Option(help=f"First port on each host; a node takes {PORTS_PER_NODE}.")
]
ListenOption = Annotated[
    str, typer.Option(help="Address to bind instead of each HOST, such as 0.0.0.0 or ::.")
]
TokenOption = Annotated[
    bool, typer.Option("--token", help="Create an HTTP API token. Implied by TLS.")
]
UserOption = Annotated[
    str,
    typer.Option(help="Create a SQL user and write its password to NAME.password."),
]
PasswordOption = Annotated[
    Path | None, typer.Option(help="File with that user's password.", show_default="a random one")
]
BackupKeyOption = Annotated[
    Path | None, typer.Option(help="File with the key that encrypts the backups.")
]
BackupCredentialsOption = Annotated[
    Path | None,
    typer.Option(help="File of NAME=VALUE lines with the backup storage's credentials."),
]
WebhookOption = Annotated[
    Path | None, typer.Option(help="File with the URL to which problems are reported.")
]
HeartbeatOption = Annotated[
    Path | None, typer.Option(help="File with a URL to request every minute while all is well.")
]
NotifyCommandOption = Annotated[
    str, typer.Option(help="Command that gets each notification on standard input.")
]
FileOption = Annotated[
    Path | None,
    typer.Option(
        "--config", "-c", help="File to write. Defaults to $PRIMACY_CONFIG, then ./primacy.toml."
    ),
]


def init(  # noqa: PLR0913 - one parameter per option.
    *,
    name: NameOption,
    node: NodeOption,
    witness: WitnessOption = None,
    engine: EngineOption = DEFAULT_ENGINE,
    server_version: ServerVersionOption = "",
    settings: SetOption = None,
    profile: ProfileOption = "default",
    preset: PresetOption = None,
    site: SiteOption = None,
    dr_site: DrSiteOption = "",
    acks: AcksOption = None,
    degrade: DegradeOption = False,
    state_dir: StateDirOption = "",
    insecure: InsecureOption = False,
    tls: TlsOption = False,
    base_port: BasePortOption = None,
    listen: ListenOption = "",
    token: TokenOption = False,
    user: UserOption = "",
    password_file: PasswordOption = None,
    source: SourceOption = None,
    accept_differences: AcceptDifferencesOption = False,
    isolate: IsolateOption = None,
    backup: BackupOption = None,
    backup_key_file: BackupKeyOption = None,
    backup_credentials_file: BackupCredentialsOption = None,
    notify_webhook_file: WebhookOption = None,
    notify_heartbeat_file: HeartbeatOption = None,
    notify_command: NotifyCommandOption = "",
    store: ExternalStoreOption = None,
    config: FileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create the configuration file, secrets and certificates of a new cluster."""
    problems: list[Problem] = []
    options = InitOptions(
        name=name,
        engine=engine.lower(),  # The file accepts any case, but the engine also chooses defaults.
        server_version=server_version,
        settings=merged(*map(parse_setting, settings or [])),
        nodes=_parse_pairs("--node", node, problems),
        witnesses=_parse_pairs("--witness", witness or [], problems),
        sites=_parse_pairs("--site", site or [], problems, form="NAME=SITE, such as a=east"),
        dr_site=dr_site,
        profile=profile,
        preset=preset,
        acks=int(acks) if acks and acks.isdecimal() else acks,
        on_timeout="degrade" if degrade else None,
        state_dir=state_dir,
        is_insecure=insecure,
        has_tls=tls,
        has_token=token,
        base_port=base_port,
        listen=listen,
        source=source,
        accept_differences=accept_differences,
        isolate=isolation(source, isolate=isolate),
        backup=backup,
        notify_command=_notify_command(notify_command, problems),
        store=store,
        user=user,
        password=_password(password_file, user, problems),
    )
    if preset and (acks is not None or degrade):
        problems.append(Problem("--preset", preset, "cannot be combined with --acks or --degrade"))
    files = {
        "--backup-key-file": backup_key_file,
        "--backup-credentials-file": backup_credentials_file,
        "--notify-webhook-file": notify_webhook_file,
        "--notify-heartbeat-file": notify_heartbeat_file,
    }
    path = path_of(config, or_local=False).absolute()
    _create(_with_restored(options), path, files, problems, as_json=as_json)


def _with_restored(options: InitOptions) -> InitOptions:
    """Add what the output of `primacy restore` determines, including its engine."""
    restored = restored_settings(options.source)
    engine = restored.pop("engine", options.engine)
    # An explicit --engine can be told from the default only if it differs.
    is_chosen = options.engine != DEFAULT_ENGINE
    return replace(options, restored=restored, engine=options.engine if is_chosen else engine)


def _option_problems(options: InitOptions, path: Path) -> Iterator[Problem]:
    nodes = dict(options.nodes).keys()
    witnesses = dict(options.witnesses).keys()
    if path.exists():
        yield Problem("--config", repr(str(path)), "exists and is never overwritten")
    if options.has_tls and options.is_insecure:
        yield Problem("--tls", "", "cannot be combined with --insecure")
    if options.server_version and options.source:
        yield Problem("--server-version", "", "cannot be combined with --from, whose data has one")
    for key in sorted(options.settings.get("cluster", {}).keys() & {"name", "engine"}):
        yield Problem("--set", f"cluster.{key}", f"has an option of its own: --{key}")
    if options.backup is None and any(key.startswith("backup.") for key in options.files):
        yield Problem("--backup", "", "is needed with the backup's key or credentials")
    for duplicate in sorted(nodes & witnesses):
        yield Problem("--witness", repr(duplicate), "is also named by --node")
    for unknown in sorted(dict(options.sites).keys() - nodes - witnesses):
        yield Problem("--site", repr(unknown), "is not the name of a node")
    if options.preset and len(nodes) < 2:
        yield Problem("--preset", options.preset, "needs a replica: add a --node, or better two")


def _create(
    options: InitOptions,
    path: Path,
    files: Mapping[str, Path | None],
    problems: list[Problem],
    *,
    as_json: bool,
) -> None:
    """Write the cluster's files, or report `problems` together with all other mistakes.

    `files` maps options to the files with keys and URLs that they name. With `--from`, the seed is
    staged first, and confirmed only once the configuration has been written.
    """
    source = options.source
    user = options.user
    secret_files = GivenFiles(path.parent)
    secret_files.read(files)
    options = replace(options, files=secret_files.names)
    if not (problems or secret_files.problems) and _is_created(options, path):
        raise AlreadyDone(f"{path} was written with these options")
    problems = [*problems, *secret_files.problems, *_option_problems(options, path)]
    problems += _user_problems(user, options.engine, path.parent)
    if problems:
        raise ConfigRejected("the command line", tuple(problems))
    options = completed(options, path.parent)
    text = rendered(options)
    config = checked(text, path.parent)
    if options.settings and (refused := server_setting_problems(config)):
        raise ConfigRejected("the command line", tuple(refused))
    if config.backup.url:
        check_directory_unused(config)
    if source:
        for warning in stage(
            config,
            source,
            progress_printer(),
            accept_differences=options.accept_differences,
            isolate=options.isolate,
        ):
            complain(f"note: {warning}")
    secret_files.write()
    is_new_secret = _write_files(config, path, text, options)
    if source:
        confirm_seed(config.directory)
    _print_result(config, path, options, is_new_secret=is_new_secret, as_json=as_json)


def _is_created(options: InitOptions, path: Path) -> bool:
    """Whether the same command has run before. A generated password is not compared."""
    if (
        not path.is_file()
        or path.read_bytes() != rendered(completed(options, path.parent)).encode()
    ):
        return False
    file = path.with_name(f"{options.user}.password")
    return not options.user or (file.is_file() and options.password in ("", read_first_line(file)))


def _write_files(config: Config, path: Path, text: str, options: InitOptions) -> bool:
    """Write everything, the configuration file last. Return whether the secret is new."""
    if has_tls := config.tls.mode != "off":
        bundles.create_certificates(config)
    is_new_secret = create_secret(config.secret_path)
    if config.api.token_file:
        create_secret(path.parent / TOKEN_FILE)
    config.first_user_path.unlink(missing_ok=True)  # It would be that of an earlier cluster.
    if options.user:
        _write_user(config, options.user, options.password or secrets.token_urlsafe(24))
    for node in config.members if has_tls else ():
        bundles.write_bundle(config, text, node, name=path.name)
    _write_new(path, text, mode=0o644)
    return is_new_secret


def _print_result(
    config: Config, path: Path, options: InitOptions, *, is_new_secret: bool, as_json: bool
) -> None:
    preset = options.preset
    steps = next_steps(config, path, user=options.user)
    notes = [*warnings(config), *(f"left out of the preset: {each}." for each in options.unmet)]
    bundled_nodes = config.members if config.tls.mode != "off" else ()
    settings = config.durability.model_dump(exclude_unset=True)
    if as_json:
        preset_facts = preset and {"name": preset, **asdict(PRESETS[preset]), "settings": settings}
        echo_json(
            {
                "config": str(path),
                "secret": str(config.secret_path),
                "is_new_secret": is_new_secret,
                "bundles": {
                    name: str(path.parent / bundles.BUNDLES / name) for name in bundled_nodes
                },
                **({"preset": preset_facts} if preset else {}),
                "warnings": notes,
                "next": steps,
            }
        )
        return
    if preset:
        echo(
            "\n".join([*preset_explanation(preset), textwrap.indent(tomlkit.dumps(settings), "  ")])
        )
    kept = "" if is_new_secret else "kept the existing "
    echo(f"Wrote {path} and {kept}{config.secret_path.name}.")
    others = {
        "The API token": config.api.token_file,
        f"The password of {options.user}": options.user and f"{options.user}.password",
        "The CA's key, which no host gets": bundled_nodes and bundles.CA_KEY_FILE,
        "The CA's certificate, for clients": bundled_nodes and config.tls.ca_file,
        "The administrator's certificate": bundled_nodes and config.tls.admin_file,
        "Each host's files": bundled_nodes and f"{bundles.BUNDLES}/",
    }
    for what in filter(others.get, others):
        echo(f"  {what}: {others[what]}")
    for each in notes:
        complain(f"note: {each}")
    echo(first_step(config, path))


def _parse_pairs(
    option: str,
    arguments: Sequence[str],
    problems: list[Problem],
    *,
    form: str = "NAME=HOST, such as a=10.0.0.1",
) -> tuple[tuple[str, str], ...]:
    """Split `NAME=VALUE` arguments, and append any mistakes to `problems`."""
    pairs: dict[str, str] = {}
    for each in arguments:
        name, equals, value = each.partition("=")
        if not (name and equals and value):
            problems.append(Problem(option, repr(each), f"must be {form}"))
        elif name in pairs:
            problems.append(Problem(option, repr(each), f"{name} is named twice"))
        pairs[name] = value
    return tuple(pairs.items())


def _notify_command(line: str, problems: list[Problem]) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(line))
    except ValueError as error:
        problems.append(Problem("--notify-command", "", str(error).lower()))
        return ()


def _password(file: Path | None, user: str, problems: list[Problem]) -> str:
    if file is None:
        return ""
    password = read_first_line(file)
    if not user:
        problems.append(Problem("--password-file", str(file), "needs --user"))
    elif not PASSWORD.fullmatch(password):
        problems.append(Problem("--password-file", str(file), PASSWORD_RULE))
    return password


def _user_problems(user: str, engine: str, directory: Path) -> Iterator[Problem]:
    if not user:
        return
    if not FILE_NAME.fullmatch(user):
        yield Problem("--user", repr(user), FILE_NAME_RULE)
    elif engine in ENGINE_KEYS and re.fullmatch(ENGINE_KEYS[engine].reserved_users, user):
        yield Problem("--user", repr(user), "is a name that the server or primacy uses itself")
    has_users_file = engine in ENGINE_KEYS and ENGINE_KEYS[engine].has_users_file
    definition = USERS_FILE if has_users_file else f"{user}.sql"
    for path in (directory / definition, directory / f"{user}.password"):
        if path.exists():
            yield Problem("--user", repr(user), f"{path} exists and is never overwritten")


def _write_user(config: Config, name: str, password: str) -> None:
    """Write the password, and the user's definition for the first start.

    The definition goes into the users file if the engine has one, and otherwise into a file of its
    own.
    """
    directory = config.directory
    _write_new(directory / f"{name}.password", f"{password}\n", mode=0o600)
    if config.users_path is not None:
        _write_new(config.users_path, f"{user_line(name, password)}\n", mode=0o600)
        return
    user = FirstUser(name, resolve_name(config.engine.password_verifier)(password))
    _write_new(config.first_user_path, user.line, mode=0o600)


def _write_new(path: Path, text: str, *, mode: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    create_file(path, text.encode(), mode=mode)
