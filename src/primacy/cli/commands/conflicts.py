"""`primacy conflicts`: set the rules of linked sites, and review what lost a conflict.

When two sites change the same row, a rule picks the winning version, and the losing one is
recorded. A *withheld* row is one that a merge had to take out of its table, for example because of
a UNIQUE constraint. It is kept until an operator restores or discards it.
"""

import json
import math
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from primacy import driver
from primacy.cli.format import console, echo, echo_json, printable, table
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.cli.progress import progress_printer
from primacy.config import Config
from primacy.engines.sqlite.storage.images import Value
from primacy.engines.sqlite.storage.merge.rules import BUILT_IN, CALLBACK
from primacy.errors import Rejected
from primacy.multiprimary.site import ConflictRecord, NotRestorable, Site
from primacy.operations.links.control import site_control
from primacy.sqlwire.protocol import INTEGER_MAX
lazy from primacy.operations.links.mariadb import MariaDbSite

app = typer.Typer(
    help="Set conflict rules and review conflicts between sites.", no_args_is_help=True
)

SHOWN_CHARS_MAX = 80
SHOWN_IDS_MAX = 5
_RULES = f"{', '.join(BUILT_IN)} or {CALLBACK}NAME"

IdsArgument = Annotated[
    list[int] | None,
    typer.Argument(min=1, max=2**62, help="Ids from `conflicts list`.", show_default=False),
]
TableOption = Annotated[str | None, typer.Option("--table", help="With --all: only this table.")]


@app.command("rule")
def set_rule(
    target: Annotated[str, typer.Argument(help="TABLE or TABLE.COLUMN.", show_default=False)] = "",
    rule: Annotated[str, typer.Argument(help=f"One of {_RULES}.", show_default=False)] = "",
    *,
    column: Annotated[
        str | None, typer.Option(help="The column. TARGET is then a table, even if it has a dot.")
    ] = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Set the rule of a table or column at all sites. Without arguments, list the rules."""
    if target and not rule:
        raise Rejected(f"no rule is given for {target}", hint=f"Add one of {_RULES}.")
    if column is None:
        target, dot, column = target.partition(".")
        if dot and not column:
            raise Rejected("the column's name is missing", hint="Write TABLE or TABLE.COLUMN.")
    with _open_site(config) as site:
        if rule:
            site.set_rule(target, column, rule)
        rules = site.rules()
    if as_json:
        listed = [{"table": it.table, "column": it.column or None, "rule": it.rule} for it in rules]
        echo_json({"rules": listed})
    elif rules:
        rows = [(each.table, each.column or "(all)", each.rule) for each in rules]
        console().print(table(("table", "column", "rule"), rows))
    else:
        echo("No rules are set, so the last writer wins in every column.")


@app.command("list")
def list_conflicts(
    *,
    only: Annotated[str | None, typer.Option("--table", help="Show only this table.")] = None,
    withheld: Annotated[
        bool, typer.Option("--withheld", help="Show only the rows that are withheld.")
    ] = False,
    limit: Annotated[int, typer.Option(min=1, max=1_000_000, help="How many to show.")] = 100,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the losing versions and withheld rows that this site has kept, newest first."""
    settings = loaded(config)
    # MariaDB's links keep their own records. They withhold no rows, so `_open_site` refuses
    # --withheld for them.
    if settings.engine.links_use_binlog and not withheld:
        _list_mariadb(settings, only, limit, as_json=as_json)
        return
    with _open_site(config) as site:
        records = site.conflicts(only, limit, only_withheld=withheld)
        total = site.withheld_count() if withheld else site.linked_state().conflicts
    if as_json:
        echo_json({"conflicts": list(map(_as_json, records)), "total": total})
        return
    for each in records:
        _show(each)
    if not records:
        others = f" in a table named {only}; other tables have {total}" if only and total else ""
        echo(printable(f"No {'withheld rows' if withheld else 'conflicts'}{others}."))
        return
    echo(f"{len(records)} of {total} shown. --json has whole values.")
    if any(each.is_withheld for each in records):
        echo("Put a withheld row back with `primacy conflicts restore ID --set COLUMN=VALUE`.")
    if any(each.kind == "foreign_key" for each in records):
        echo(
            "A foreign_key row stays in its table until you delete it or give it a parent. "
            "`PRAGMA foreign_key_check` lists those that remain."
        )


def _show(record: ConflictRecord) -> None:
    heading = f"{record.id}  {_time_of(record)}  {record.kind}  {record.table}"
    echo(printable(f"{heading} {_format_values(_to_json_value(record.key))}"))
    if record.reason:
        prefix = "withheld: " if record.is_withheld else ""
        echo(printable(f"    {prefix}{record.reason}"))
    _show_version(record, "losing", record.losing_site, record.losing)
    _show_version(record, "winning", record.winning_site, record.winning)


def _show_version(
    record: ConflictRecord, side: str, site: str, values: dict[str, Any] | None
) -> None:
    if record.reason and not (site or values):
        return  # The reason stands in for this side of the conflict.
    label = "row" if record.kind == "foreign_key" else side
    origin = f" (site {site})" if site else ""
    is_key_only = record.is_withheld and values == {}
    text = "no other columns" if is_key_only else _format_values(_to_json_value(values) or None)
    echo(printable(f"    {label}{origin}: {text}"))


@app.command()
def restore(  # noqa: PLR0913 - one parameter per option.
    ids: IdsArgument = None,
    *,
    texts: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="COLUMN=VALUE", help="Change a column. Repeat for each."),
    ] = None,
    typed: Annotated[
        list[str] | None,
        typer.Option(
            "--set-json",
            metavar="COLUMN=JSON",
            help='The same with null, a number, a string, or a BLOB as {"hex": "00ff"}.',
        ),
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Restore every row that can return, and leave the others.")
    ] = False,
    only: TableOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Put withheld rows back at all sites, together with the rows that refer to them."""
    _check_selection(ids, only, everything=everything)
    values = _assignments(texts or [], typed or [])
    if values and everything and only is None:
        raise Rejected("values can be changed in only one table at a time", hint="Add --table.")
    with _open_site(config) as site:
        count = _for_each(site, ids, only, lambda row_id: site.restore(row_id, values))
        remaining = site.withheld_count()
        withheld_rows = site.conflicts(only_withheld=True)
    if as_json:
        echo_json({"restored": count, "withheld": remaining})
        return
    echo(f"Rows restored: {count}. Still withheld: {remaining}.")
    groups: dict[tuple[str, str], list[str]] = {}
    for each in reversed(withheld_rows):
        groups.setdefault((each.table, each.reason), []).append(str(each.id))
    for (name, reason), row_ids in groups.items():
        id_list = ", ".join(row_ids[:SHOWN_IDS_MAX])
        if len(row_ids) > SHOWN_IDS_MAX:
            id_list += ", ..."
        echo(printable(f"    {name} ({id_list}): {reason}"))


@app.command()
def discard(
    ids: IdsArgument = None,
    *,
    everything: Annotated[bool, typer.Option("--all", help="Delete every withheld row.")] = False,
    only: TableOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete withheld rows for good, at all sites. Rows that refer to them stay withheld."""
    _check_selection(ids, only, everything=everything)
    with _open_site(config) as site:
        count = _for_each(site, ids, only, site.discard)
        remaining = site.withheld_count()
    if as_json:
        echo_json({"discarded": count, "withheld": remaining})
    else:
        echo(f"Rows discarded: {count}. Still withheld: {remaining}.")


def _check_selection(ids: list[int] | None, table_name: str | None, *, everything: bool) -> None:
    if bool(ids) == everything or (ids and table_name is not None):
        raise Rejected(
            "give either ids, or --all with an optional --table",
            hint="`primacy conflicts list --withheld` shows the ids.",
        )


def _for_each(
    site: Site, ids: list[int] | None, table_name: str | None, act: Callable[[int], int]
) -> int:
    """Apply `act` to the rows with `ids`, or else to all withheld rows, and return the count.

    Rows with `ids` change in one transaction. Otherwise a row that cannot be restored is skipped.
    """
    count = 0
    show = progress_printer()
    if ids:
        with site.transaction():
            withheld_ids = set(site.withheld_ids())
            for row_id in dict.fromkeys(ids):
                # Skip a row that has just been restored together with its parent. An id that was
                # never withheld is passed on, for `act` to report.
                if row_id not in withheld_ids or site.is_withheld(row_id):
                    count += act(row_id)
        return count
    if table_name is not None:
        site.check_table(table_name)
    ids = site.withheld_ids(table_name)
    for done, row_id in enumerate(ids):
        show(f"{done} of {len(ids)} rows")
        with suppress(NotRestorable):
            count += act(row_id) if site.is_withheld(row_id) else 0
    return count


def _assignments(texts: list[str], json_texts: list[str]) -> dict[str, Value]:
    """Parse the COLUMN=VALUE arguments of --set, which are text, and of --set-json."""
    values: dict[str, Value] = {}
    with_parsers = [(each, str) for each in texts] + [(each, _from_json) for each in json_texts]
    for assignment, parse in with_parsers:
        column, equals, text = assignment.partition("=")
        if not equals or not column or column in values:
            what = (
                f"column {column} is set twice"
                if column in values
                else f"cannot read {assignment!r}"
            )
            raise Rejected(what, hint="Write COLUMN=VALUE, once for each column.")
        try:
            values[column] = parse(text)
            # This only tests that both are valid UTF-8.
            msgspec.msgpack.encode((column, values[column]))
        except (ValueError, msgspec.DecodeError) as error:
            hint = 'Give UTF-8 text. JSON may be null, a number, a string or {"hex": "00ff"}.'
            raise Rejected(f"cannot read the value of {column!r}: {error}", hint=hint) from error
    return values


class _Blob(msgspec.Struct, forbid_unknown_fields=True):
    hex: str


def _from_json(text: str) -> Value:
    value: _Blob | int | float | str | None
    value = msgspec.json.decode(text, type=_Blob | int | float | str | None)
    if isinstance(value, int) and not -INTEGER_MAX - 1 <= value <= INTEGER_MAX:
        raise ValueError("an integer must fit into 64 bits")
    return bytes.fromhex(value.hex) if isinstance(value, _Blob) else value


@app.command()
def clear(
    *,
    through: Annotated[int, typer.Option(min=1, max=2**62, help="The last id to delete.")],
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete conflict records of this site that you have reviewed. Withheld rows are kept."""
    with _open_site(config) as site:
        count = site.clear_conflicts(through)
        withheld = site.withheld_count()
    if as_json:
        echo_json({"deleted": count, "withheld": withheld})
    else:
        echo(f"Conflict records deleted: {count}.")
        if withheld:
            echo(f"Withheld rows remain until you restore or discard them: {withheld}.")


def _list_mariadb(config: Config, only: str | None, limit: int, *, as_json: bool) -> None:
    records, total = MariaDbSite(lambda: config, "").list_conflicts(only, limit)
    if as_json:
        echo_json({"conflicts": records, "total": total})
        return
    for each in records:
        time = datetime.fromtimestamp(each["time_s"], UTC).isoformat()
        site = each["site"]
        echo(printable(f"{time}  {each['state']}  {each['table']}"))
        if "problem" in each:  # It concerns a whole table, so there are no versions to show.
            echo(printable(f"    {each['problem']}"))
            continue
        # An open conflict has no winner yet.
        if each["state"] == "open":
            versions = [("local", each["local"]), (f"received (site {site})", each["received"])]
        else:
            versions = [("losing", version) for version in each["losing"]]
            versions.append((f"winning (site {site})", each["winning"]))
        for label, version in versions:
            echo(printable(f"    {label}: {_format_values(version) if version else 'no row'}"))
    echo(
        f"{len(records)} of {total} shown. --json has whole values."
        if records
        else "No rows recorded."
    )
    echo("`primacy link status` shows a conflicting transaction that has not been applied yet.")


@contextmanager
def _open_site(path: Path | None) -> Iterator[Site]:
    config = loaded(path)
    if not config.engine.is_builtin:
        raise Rejected(
            f"only SQLite sites merge conflicts; this cluster runs {config.cluster.engine}",
            hint="See `primacy link status`.",
        )

    async def own_url() -> str:
        async with site_control(config) as control:
            return control.engine.url

    url = run_to_end(own_url())
    with closing(driver.connect(url, isolation_level=None)) as connection:
        site = Site(connection, callbacks=config.conflicts.callbacks, directory=config.directory)
        site.linked_state()  # Raises if the cluster has no links.
        yield site


def _time_of(record: ConflictRecord) -> str:
    return datetime.fromtimestamp(record.time_s, UTC).isoformat(timespec="seconds")


def _as_json(record: ConflictRecord) -> dict[str, Any]:
    return {"time": _time_of(record), **_to_json_value(msgspec.structs.asdict(record))}


def _to_json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _to_json_value(each) for name, each in value.items()}
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    return str(value) if isinstance(value, float) and math.isinf(value) else value


def _format_values(values: dict[str, Any] | None) -> str:
    if values is None:
        return "a delete or drop"
    texts = (f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in values.items())
    return ", ".join(
        it if len(it) <= SHOWN_CHARS_MAX else f"{it[:SHOWN_CHARS_MAX]}..." for it in texts
    )
