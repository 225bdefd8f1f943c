"""`primacy link`: connect clusters that all accept writes.

A *site* is one such cluster, and a *link* brings it the changes of another. The commands change the
site's record in the store through `operations/links/control.py`, and a side process on the primary
runs the links. They are *drained* when every site has applied the changes of all others.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.engines.api import Progress
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.multiprimary.records import Topology
from primacy.multiprimary.status import SiteStatus, site_status
from primacy.multiprimary.verify import Comparison
from primacy.operations.links.control import SiteControl, check_name, site_control
from primacy.operations.links.credentials import Credentials, credentials_of
from primacy.operations.links.pairing import link_both, link_to
from primacy.textfile import read_first_line

app = typer.Typer(help="Link clusters for multi-primary replication.", no_args_is_help=True)

AnyLink = Annotated[str | None, typer.Argument(help="The other site.", show_default="all links")]
SiteOption = Annotated[
    str, typer.Option(help="This site's name, when it is first linked. Defaults to cluster.name.")
]
OwnUrlOption = Annotated[
    str, typer.Option(help="This site's URL with a user, if it has SQL users but no TLS.")
]
PasswordOption = Annotated[
    Path | None, typer.Option(help="File with the password for URLs that name only a user.")
]


@app.command()
def add(  # noqa: PLR0913 - one parameter per option.
    name: Annotated[str, typer.Argument(help="The other site's name.")],
    peer: Annotated[
        str, typer.Argument(help="Its URL, or its configuration file to set up both ends at once.")
    ],
    *,
    site: SiteOption = "",
    own_url: OwnUrlOption = "",
    password_file: PasswordOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Receive the changes of another site. Run it again to change the URL or password."""
    check_name(name)

    async def link(control: SiteControl) -> None:
        own_name = control.own_name(site)
        if name == own_name:
            raise Rejected(f"this site is named {name}", hint="Give each site its own name.")
        if "://" in peer:
            await link_to(control, own_name, _credentials(peer, password_file), name)
        else:
            async with site_control(loaded(Path(peer))) as other:
                await link_both(control, own_name, other, name)

    own_login = _credentials(own_url, password_file) if own_url else None
    _change(config, link, own=own_login, as_json=as_json)


@app.command()
def remove(
    name: Annotated[str | None, typer.Argument(help="The other site.")] = None,
    *,
    leave: Annotated[
        bool,
        typer.Option(
            "--all", help="Become an ordinary cluster again. Rejoining then needs a new copy."
        ),
    ] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Stop exchanging changes with a site. The data is kept."""
    # Exactly one of the two must be given.
    if leave == (name is not None):
        raise Rejected("name one link, or use --all", hint="See `primacy link status`.")
    _change(config, lambda c: c.leave() if name is None else c.remove(name), as_json=as_json)


@app.command()
def pause(
    name: AnyLink = None, *, config: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Stop receiving from and sending to a site, until `resume`. Local writes continue."""
    _change(config, lambda control: control.set_paused(name, is_paused=True), as_json=as_json)


@app.command()
def resume(
    name: AnyLink = None, *, config: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Continue a link that was paused at this site."""
    _change(config, lambda control: control.set_paused(name, is_paused=False), as_json=as_json)


@app.command()
def topology(
    kind: Annotated[Topology, typer.Argument(help="Set the same one at every site.")],
    *,
    hub: Annotated[str, typer.Option(help="The central site of a star.")] = "",
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Choose which of its links this site reads from."""
    _change(config, lambda control: control.set_topology(kind, hub), as_json=as_json)


@app.command()
def resolve(
    name: AnyLink = None,
    *,
    keep: Annotated[
        str,
        typer.Option(
            metavar="SITE",
            help="The site whose version wins. On SQLite, the one that dropped or rebuilt a table.",
        ),
    ],
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Settle the conflicts that have stopped this site's links."""

    async def settle(control: SiteControl) -> None:
        complain(await control.resolve(name, keep, progress_printer()))

    _change(config, settle, as_json=as_json)


@app.command()
def url(*, site: SiteOption = "", config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Make this cluster a site, and print its URL for `link add`. It contains credentials."""

    async def prepare(control: SiteControl) -> dict[str, str]:
        async with control.joining(site):
            return {"site": control.own_name(site), "url": control.engine.url}

    site_url = _run(config, prepare)
    if as_json:
        echo_json(dict(site_url))
    else:
        echo(site_url["url"])


@app.command()
def status(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show the state and lag of this site's links."""
    _show(_run(config, _status), as_json=as_json)


@app.command()
def verify(
    names: Annotated[
        list[str] | None, typer.Argument(help="The other sites.", show_default="all")
    ] = None,
    *,
    timeout_s: Annotated[
        int, typer.Option("--timeout", min=0, max=86_400, help="Seconds to wait for the links.")
    ] = 30,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Wait for the links to drain, and compare the sites by checksum. Exits 1 if they differ."""
    show = progress_printer()
    comparison = _run(config, lambda c: c.verify(names or (), within_s=timeout_s, progress=show))
    if as_json:
        echo_json(msgspec.to_builtins(comparison))
    else:
        _show_comparison(comparison)
    # `different` has the tables whose rows differ, and `definitions` the objects whose SQL does.
    what = printable(
        f"the sites differ in {', '.join([*comparison.different, *comparison.definitions])}"
    )
    if not comparison.is_drained:
        hint = "Some changes have not reached every site. Stop writing; see `primacy link status`."
        raise Unavailable(
            "the links are not drained" if comparison.is_identical else what, hint=hint
        )
    if comparison.different:
        hint = (
            "They have applied the same changes. If `primacy link status` shows a conflict at any"
            " site, resolve it. Otherwise replace the wrong site by a copy of another."
        )
        raise Conflict(what, hint=hint)
    if comparison.definitions:
        raise Conflict(what, hint="At a site that has the object, drop it and create it again.")


def _show_comparison(comparison: Comparison) -> None:
    if comparison.is_identical and comparison.is_drained:
        echo(f"All tables are identical at {', '.join(comparison.sites)}.")
    if comparison.different:
        rows = [
            # `each` is the table's row count and checksum, or None if the site lacks the table.
            [name, site, *(map(str, msgspec.structs.astuple(each)) if each else ("missing", ""))]
            for name in comparison.different
            for site, tables in comparison.sites.items()
            for each in [tables.get(name)]
        ]
        console().print(table(("table", "site", "rows", "checksum"), rows))
    if comparison.definitions:
        rows = [
            [name, site, text or "missing"]
            for name, texts in comparison.definitions.items()
            for site, text in texts.items()
        ]
        console().print(table(("object", "site", "definition"), rows))
    for name in comparison.reordered:
        remedy = "Name the columns in your statements, or rebuild the table."
        echo(printable(f"The sites order the columns of {name} differently. {remedy}"))


@app.command()
def copy(
    file: Annotated[Path, typer.Argument(help="Where to write the copy.")],
    *,
    site: SiteOption = "",
    own_url: OwnUrlOption = "",
    password_file: PasswordOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write a copy of this site, from which `init --from` or `up --from` starts a new one."""
    if file.exists():
        raise Rejected(f"{file} exists", hint="Choose another name.")
    show = progress_printer()

    def progress(step: Progress) -> None:
        show(f"{step.label}: {step.done_bytes >> 20} of {step.total_bytes >> 20} MiB")

    async def write(control: SiteControl) -> str:
        async with control.joining(site):
            await control.copy(file, progress)
        return control.record.name

    name = _run(config, write, _credentials(own_url, password_file) if own_url else None)
    if as_json:
        echo_json({"file": str(file.resolve()), "site": name})
    else:
        echo(
            f"Wrote {file}. Start a cluster --from it, and run `primacy link add {name} URL` there."
        )


def _credentials(url: str, password_file: Path | None) -> Credentials:
    return credentials_of(url, read_first_line(password_file) if password_file else "")


def _run[T](
    config: Path | None, work: Callable[[SiteControl], Awaitable[T]], own: Credentials | None = None
) -> T:
    """Run `work` on the site of this configuration. `own` is its login to its own database."""

    async def run() -> T:
        async with site_control(loaded(config), own) as control:
            return await work(control)

    return run_to_end(run())


async def _status(control: SiteControl) -> SiteStatus:
    return await site_status(control.store, SystemClock().wall_s())


def _change(
    config: Path | None,
    change: Callable[[SiteControl], Awaitable[None]],
    *,
    own: Credentials | None = None,
    as_json: bool,
) -> None:
    """Make the change, wait until it has taken effect, and print the site's status."""

    async def work(control: SiteControl) -> SiteStatus:
        await change(control)
        await control.wait_for_effect()
        return await _status(control)

    _show(_run(config, work, own), as_json=as_json)


def _show(report: SiteStatus, *, as_json: bool) -> None:
    if as_json:
        echo_json(msgspec.to_builtins(report))
        return
    if report.site is None:
        echo("This cluster has no links.")
        return
    facts = {
        key: getattr(report, key) for key in ("site", "topology", "hub", "origin", "conflicts")
    }
    echo(", ".join(f"{key} {value}" for key, value in facts.items() if value is not None))
    rows = [
        [e.name, e.state, "-" if e.lag_s is None else f"{e.lag_s:g} s", str(e.applied), e.address]
        for e in report.links
    ]
    console().print(table(("link", "state", "lag", "applied", "address"), rows))
    for each in report.links:
        if each.error:
            echo(printable(f"{each.name}: {each.error}"))
    if report.withheld:
        echo(f"Withheld rows: {report.withheld}. See `primacy conflicts list --withheld`.")
