"""`primacy conflicts`: set the conflict rules of linked sites and list the versions that lost."""

import json
import math
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from primacy import driver
from primacy.cli.format import console, printable, say, say_json, table
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.config import Config
from primacy.daemon.links.control import site_control
from primacy.engines.sqlite.storage.merge.rules import BUILT_IN, CALLBACK
from primacy.errors import Rejected
from primacy.multiprimary.site import ConflictRecord, Site

app = typer.Typer(
    help="Set conflict rules and review conflicts between sites.", no_args_is_help=True
)

SHOWN_CHARS_MAX = 80
_RULES = f"{', '.join(BUILT_IN)} or {CALLBACK}NAME"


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
    with _site(config) as site:
        if rule:
            site.set_rule(target, column, rule)
        rules = site.rules()
    if as_json:
        listed = [{"table": it.table, "column": it.column or None, "rule": it.rule} for it in rules]
        say_json({"rules": listed})
    elif rules:
        rows = [(each.table, each.column or "(all)", each.rule) for each in rules]
        console().print(table(("table", "column", "rule"), rows))
    else:
        say("No rules are set, so the last writer wins in every column.")


@app.command("list")
def list_conflicts(
    *,
    only: Annotated[str | None, typer.Option("--table", help="Show only this table.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1_000_000, help="How many to show.")] = 100,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the losing versions that this site has kept, newest first."""
    if (settings := loaded(config)).cluster.engine == "mariadb":
        _list_mariadb(settings, only, limit, as_json=as_json)
        return
    with _site(config) as site:
        found, total = (
            list(map(_as_json, site.conflicts(only, limit))),
            site.linked_state().conflicts,
        )
    if as_json:
        say_json({"conflicts": found, "total": total})
        return
    for each in found:
        heading = "{id}  {time}  {kind}  {table}".format_map(each)
        say(printable(f"{heading} {_shown(each['key'])}"))
        for side in ("losing", "winning"):
            site_name = f" (site {name})" if (name := each[f"{side}_site"]) else ""
            say(printable(f"    {side}{site_name}: {_shown(each[side])}"))
    say(f"{len(found)} of {total} shown. --json has whole values." if found else "No conflicts.")


@app.command()
def clear(
    *,
    through: Annotated[int, typer.Option(min=1, max=2**62, help="The last id to delete.")],
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete conflict records of this site that you have reviewed."""
    with _site(config) as site:
        count = site.clear_conflicts(through)
    if as_json:
        say_json({"deleted": count})
    else:
        say(f"Conflict records deleted: {count}.")


def _list_mariadb(config: Config, only: str | None, limit: int, *, as_json: bool) -> None:
    from primacy.daemon.links.mariadb import MariaDbSite  # PyMySQL is optional.

    found, total = MariaDbSite(lambda: config, "").list_conflicts(only, limit)
    if as_json:
        say_json({"conflicts": found, "total": total})
        return
    for each in found:
        time, site = datetime.fromtimestamp(each["time_s"], UTC).isoformat(), each["site"]
        say(printable(f"{time}  {each['state']}  {each['table']}"))
        if each["state"] == "open":
            versions = [("local", each["local"]), (f"received (site {site})", each["received"])]
        else:
            versions = [("losing", version) for version in each["losing"]]
            versions.append((f"winning (site {site})", each["winning"]))
        for label, version in versions:
            say(printable(f"    {label}: {_shown(version) if version else 'no row'}"))
    say(
        f"{len(found)} of {total} shown. --json has whole values." if found else "No rows recorded."
    )
    say("`primacy link status` shows a conflicting transaction that has not been applied yet.")


@contextmanager
def _site(path: Path | None) -> Iterator[Site]:
    config = loaded(path)
    if config.cluster.engine != "sqlite":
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
        site.linked_state()
        yield site


def _as_json(record: ConflictRecord) -> dict[str, Any]:
    time = datetime.fromtimestamp(record.time_s, UTC).isoformat(timespec="seconds")
    return {"time": time, **_plain(msgspec.structs.asdict(record))}


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    return str(value) if isinstance(value, float) and math.isinf(value) else value


def _shown(values: dict[str, Any] | None) -> str:
    if values is None:
        return "a delete or drop"
    texts = (f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in values.items())
    return ", ".join(
        it if len(it) <= SHOWN_CHARS_MAX else f"{it[:SHOWN_CHARS_MAX]}..." for it in texts
    )
