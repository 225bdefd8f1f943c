"""The options that say how to reach and prepare hosts, for `deploy` and `node --deploy`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from primacy.errors import Rejected

SshOption = Annotated[
    list[str] | None,
    typer.Option(
        "--ssh",
        metavar="NODE=DESTINATION",
        help="Reach a node at this SSH destination instead of its address. Repeat for each.",
    ),
]
SshUserOption = Annotated[
    str, typer.Option(help="Log in as this user: root, or one who may run sudo without a password.")
]
WheelhouseOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR", help="Send the dependencies and Python from here, without downloads."
    ),
]
InstallPackagesOption = Annotated[
    bool,
    typer.Option(
        "--install-packages",
        help="Install a Python for primacy alone, and the database server with apt, if needed.",
    ),
]


def destinations_of(arguments: Sequence[str] | None) -> dict[str, str]:
    destinations: dict[str, str] = {}
    for argument in arguments or ():
        node, _, destination = argument.partition("=")
        if not destination:
            raise Rejected(
                f"--ssh {argument!r} is not NODE=DESTINATION",
                hint="For example: --ssh a=admin@db1.example.com",
            )
        if node in destinations:
            raise Rejected(f"--ssh names the node {node!r} twice", hint="Give it one destination.")
        destinations[node] = destination
    return destinations
