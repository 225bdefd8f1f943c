"""The option `--force` of the commands that move the primary role."""

from typing import Annotated

import typer

ForceOption = Annotated[
    bool, typer.Option("--force", help="Go ahead even if slots or data would be left behind.")
]
