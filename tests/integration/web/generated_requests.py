"""Sends requests that are generated from the OpenAPI document."""

import subprocess
import sys
from pathlib import Path

SETTINGS = Path(__file__).with_name("schemathesis.toml")
COMMAND = "from schemathesis.cli import schemathesis; schemathesis()"


def surprises(url: str, *, token: str, phases: str, examples: int, folder: Path) -> str:
    """Return all failures that schemathesis finds, or an empty string. Its state is in `folder`."""
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            COMMAND,
            f"--config-file={SETTINGS}",
            "run",
            f"{url}/openapi.json",
            "--checks=all",
            f"--phases={phases}",
            f"--max-examples={examples}",
            f"--header=Authorization: Bearer {token}",
            "--continue-on-failure",
            "--seed=1",
            "--no-color",
        ],
        capture_output=True,
        text=True,
        timeout=240,
        cwd=folder,
        check=False,
    )
    return "" if done.returncode == 0 else done.stdout + done.stderr
