"""`primacy notify`: test the cluster's notifications."""

import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import complain, console, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.health.notify.trial import NOT_LOADED, try_channels

app = typer.Typer(help="Test the notifications that report problems.", no_args_is_help=True)


@app.command("test")
def send_test(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Send a test message and a heartbeat from every node, and show each result.

    Exits with 1 unless all of them were accepted.
    """
    cluster = current_config(config)
    if cluster.notify.channels and not as_json:
        complain(f"sending from {', '.join(cluster.members)}")
    results = [
        (node, channel, error)
        for node, errors in run_to_end(try_channels(cluster)).items()
        for channel, error in errors.items()
    ]
    is_ok = not any(error for _, _, error in results)
    if as_json:
        fields = [
            {"node": node, "channel": channel, "ok": not error, "error": error or None}
            for node, channel, error in results
        ]
        echo_json({"ok": is_ok, "results": fields})
    else:
        rows = [
            [node, channel, f"failed: {error}" if error else "accepted"]
            for node, channel, error in results
        ]
        console().print(table(("node", "channel", "result"), rows))
        if is_ok and results:
            complain("check that they have arrived, since a receiver can discard what it accepts")
    if any(error == NOT_LOADED for _, _, error in results):
        complain(
            "to load [notify], run `primacy deploy`. If you have edited the nodes' own files, run"
            " `primacy restart --rolling --agents`."
        )
    raise typer.Exit(0 if is_ok else 1)
