"""Runs the server's own client programs."""

import subprocess

from tests.integration.mariadb.conftest import WITHIN_S, Node


def program(node: Node, *arguments: str, text: str = "") -> str:
    """Run a MariaDB client program as the database's root user."""
    name, *options = arguments
    argv = [name, "-uroot", f"--socket={node.settings.layout.socket}", *options]
    return subprocess.run(
        argv, input=text, capture_output=True, text=True, check=True, timeout=WITHIN_S
    ).stdout
