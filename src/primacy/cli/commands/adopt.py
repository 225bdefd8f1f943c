"""`primacy adopt`: move a running MariaDB, MySQL or PostgreSQL server into a new cluster.

The *source* is that server. The nodes first get copies of its data and replicate from it. The
*cutover* then ends the source's writes and makes one node the primary. `Adoption`, in
`operations/adoption/`, does the work, and this module prints the results.
"""

import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from primacy.cli.commands.local import DirectoryOption
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, SetOption
from primacy.cli.progress import progress_printer
from primacy.config import CONFIG_NAME, load, path_of
from primacy.config.loader import LOCAL_DIRECTORY
from primacy.errors import Rejected
from primacy.local.adoption import Adoption
from primacy.local.options import ClusterOptions, merged, parse_setting
from primacy.operations.adoption.api import Finding, SourceUrl
from primacy.textfile import read_first_line


def adopt(  # noqa: PLR0913 - one parameter per option.
    *,
    url: Annotated[
        str | None,
        typer.Argument(help="The source: mariadb://, mysql:// or postgresql://USER@HOST:PORT."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what must change.")] = False,
    status: Annotated[bool, typer.Option("--status", help="Show each node's progress.")] = False,
    cutover: Annotated[
        bool, typer.Option("--cutover", help="End writes on the source and open the cluster.")
    ] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Delete this host's copies.")] = False,
    password_file: Annotated[
        Path | None, typer.Option(help="File containing the source account's password.")
    ] = None,
    node: Annotated[
        str | None, typer.Option("--node", "-n", help="The node on this host, if not all are here.")
    ] = None,
    backup: Annotated[
        Path | None, typer.Option(help="A mariadb-backup of a source on another host.")
    ] = None,
    stop_command: Annotated[
        str | None, typer.Option(help="Command that stops a PostgreSQL source at the cutover.")
    ] = None,
    confirm_no_promotion: Annotated[
        bool,
        typer.Option(
            "--confirm-no-promotion",
            help="Cut over although the source has replicas, because nothing will promote one.",
        ),
    ] = False,
    max_pause_s: Annotated[
        float,
        typer.Option(
            "--max-pause", min=1, max=3600, help="Seconds until an undecided cutover is abandoned."
        ),
    ] = 60,
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=1, max=86400, help="Seconds to wait for the nodes.")
    ] = 300,
    nodes: Annotated[int | None, typer.Option(help="Size of a new local cluster.")] = None,
    settings: SetOption = None,
    directory: DirectoryOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move a running database server into a new cluster, with a short pause in writes.

    Give its URL to copy and follow it, then run --cutover. Without a configuration, this creates a
    local cluster.
    """
    if sum((url is not None, status, cutover, cancel)) != 1 or (dry_run and url is None):
        raise Rejected(
            "give exactly one of URL, --status, --cutover and --cancel",
            hint="Begin with `primacy adopt mariadb://USER@HOST:PORT --dry-run`.",
        )
    adoption = Adoption(
        path=_config_path(config, directory),
        node=node,
        timeout_s=timeout_s,
        report=progress_printer(),
        warn=complain,
    )
    command = _Command(adoption, as_json)
    if url is not None:
        source = SourceUrl.parse(url, read_first_line(password_file) if password_file else None)
        options = ClusterOptions(nodes=nodes, settings=merged(*map(parse_setting, settings or [])))
        command.begin(source, options, backup, is_dry_run=dry_run)
    elif cutover:
        command.cut_over(stop_command, max_pause_s, is_promotion_excluded=confirm_no_promotion)
    elif cancel:
        command.cancel()
    else:
        command.show_status()


def _config_path(config: Path | None, directory: Path | None) -> Path:
    """Return the configuration file. It may be missing only if a local cluster is meant."""
    path = path_of(config)
    if config is None and (directory or (path == Path(CONFIG_NAME) and not path.exists())):
        return (directory or Path(LOCAL_DIRECTORY)).resolve() / CONFIG_NAME
    load(path)
    return path.absolute()


@dataclass(frozen=True)
class _Command:
    """Runs one step of an adoption and prints its result."""

    adoption: Adoption
    as_json: bool

    def begin(
        self, url: SourceUrl, options: ClusterOptions, backup: Path | None, *, is_dry_run: bool
    ) -> None:
        """Check the source and, unless this is a dry run, copy it to this host's nodes."""
        nodes, findings = self.adoption.check(url, options, backup)
        result = self._require_ready(url, findings)
        if is_dry_run:
            self._print(result, f"{url} can be adopted. Nothing was changed.")
            return
        if self.adoption.begin(url, options, backup, nodes):
            state = "following"
            text = f"Nodes {', '.join(nodes)} are following {url}."
        else:
            state = "copied"
            text = "The copy is ready. Once every data node has one, start all nodes."
        path = self.adoption.path
        option = "" if path_of(None).resolve() == path else f" --config {shlex.quote(str(path))}"
        result |= {"state": state, "config": str(path)}
        self._print(result, text, f"To finish, run: primacy adopt --cutover{option}")

    def cut_over(
        self, stop_command: str | None, max_pause_s: float, *, is_promotion_excluded: bool
    ) -> None:
        result = self.adoption.cut_over(
            stop_command,
            max_pause_s,
            self._require_ready,
            is_promotion_excluded=is_promotion_excluded,
        )
        lines = [f"The cluster accepts writes, and {result['primary']} is its primary."]
        if result["pause_s"] is not None:
            state = result["source_state"]
            lines += [f"Writes paused for {result['pause_s']} s. The source is {state}."]
        lines += [f"Point applications at any of {', '.join(result['addresses'])}."]
        lines += ["Disable the source's service, so that it does not restart."]
        if is_promotion_excluded:
            lines += ["Stop and disable its replicas and its failover manager too."]
        self._print(result, *lines)

    def show_status(self) -> None:
        status = self.adoption.status()
        if status is None:
            self._print({"state": "adopted"}, "The cutover is done. See `primacy status`.")
            return
        url = status.url
        position = status.position
        reports = status.nodes
        nodes = {
            node: {"position": each.position, "error": each.error or None}
            for node, each in reports.items()
        }
        self._print(
            {"state": "following", "source": str(url), "position": position, "nodes": nodes},
            f"{url} is at {position or 'an unknown position'}. The nodes last reported:",
            *(
                f"  {node}  {each.position}  {each.error}".rstrip()
                for node, each in reports.items()
            ),
        )

    def cancel(self) -> None:
        nodes = self.adoption.cancel()
        result = {"state": "cancelled", "nodes": nodes}
        self._print(result, f"Deleted the copies of {', '.join(nodes)}.")

    def _require_ready(self, url: SourceUrl, findings: list[Finding]) -> dict[str, Any]:
        """Show the findings, and raise `Rejected` if one of them blocks the adoption."""
        result: dict[str, Any] = {"source": str(url), "must_change": [], "warnings": []}
        for each in sorted(findings, key=lambda each: not each.is_blocking):
            entry = {"problem": each.problem, "remedy": each.remedy}
            result["must_change" if each.is_blocking else "warnings"].append(entry)
            if not self.as_json:
                label = "Must change" if each.is_blocking else "Warning"
                echo(f"{label}: {printable(each.problem)}\n  {printable(each.remedy)}")
        if result["must_change"]:
            self._print(result | {"state": "blocked"})
            raise Rejected(f"{url} cannot be adopted yet", hint="Nothing was changed.")
        return result | {"state": "ready"}

    def _print(self, result: dict[str, Any], *lines: str) -> None:
        if self.as_json:
            echo_json(result)
        elif lines:
            echo("\n".join(map(printable, lines)))
