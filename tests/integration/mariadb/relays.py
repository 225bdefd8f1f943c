"""Finds a node's acknowledgement relay."""

import json
from pathlib import Path

from primacy.runtime.processes import ProcessName


def relay_of(state_dir: Path) -> ProcessName | None:
    relay = json.loads((state_dir / "guard/guard.json").read_bytes()).get("relay")
    return relay and ProcessName(*relay[0])
