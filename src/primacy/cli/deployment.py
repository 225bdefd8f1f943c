"""Runs a deployment for `primacy deploy` and `primacy node`, and shows its progress."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

from primacy.cli.format import complain, echo, printable
from primacy.cli.options import run_to_end
from primacy.config import Config
from primacy.config.notify import read_url
from primacy.deploy.differences import Differences
from primacy.deploy.request import Options, Outcome
from primacy.deploy.run import Deployment
from primacy.errors import NotFound

INTERRUPTED = (
    "interrupted. A host finishes the step that it has begun. Run the same command to continue."
)


@dataclass(frozen=True, slots=True)
class Result:
    steps: Mapping[str, Sequence[str]]
    """What was left to do, by host."""
    changes: Sequence[str]
    differences: Differences
    outcome: Outcome | None
    """None unless the deployment has waited for the cluster."""


def run_deployment(
    config: Config, text: str, options: Options, *, is_json: bool, is_check: bool = False
) -> Result:
    """Check the hosts, show the missing steps and, unless `is_check`, carry them out."""
    if options.mode == "deploy":
        _check_urls(config)
    output: Callable[[str], None] = complain if is_json else echo

    def show(line: str) -> None:
        output(printable(line))

    async def run() -> Result:
        async with aclosing(Deployment(config, text, options, show)) as deployment:
            try:
                steps = await deployment.check()
                if options.mode == "deploy" and not config.engine.is_builtin:
                    show(f"  Server: {deployment.server}")
                for host, each in steps.items():
                    show(f"  To do on {host}: {'; '.join(each) or 'nothing'}")
                for change in deployment.changes:
                    show(f"  Change: {change}")
                if is_check:
                    await deployment.check_upgrade()
            finally:
                for note in deployment.notes:
                    complain(f"note: {note}")
            changes, differences = deployment.changes, deployment.differences
            try:
                outcome = None if is_check else await deployment.carry_out()
            except asyncio.CancelledError:
                complain(INTERRUPTED)
                raise
            return Result(steps, changes, differences, outcome)

    return run_to_end(run())


def _check_urls(config: Config) -> None:
    """Check the URL files of `[notify]`, so that a mistake does not replace a URL that works.

    A missing file is accepted, since it may exist only on the hosts.
    """
    for name in config.notify.url_files.values():
        with suppress(NotFound):
            read_url(config.directory / name, must_be_private=False)
