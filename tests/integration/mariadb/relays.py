"""Finds a node's acknowledgement relay."""

import json
from pathlib import Path

from primacy.runtime.processes import ProcessName


def relay_of(state_dir: Path) -> ProcessName | None:
    try:
        relay = json.loads((state_dir / "guard/guard.json").read_bytes()).get("relay")
    except ValueError:  # The file is not synced, so a power cut can leave it empty.
        return None
    return relay and ProcessName(*relay[0])
