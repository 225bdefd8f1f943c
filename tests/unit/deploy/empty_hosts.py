"""A configuration, and the facts of the empty hosts that it names."""

import msgspec

from primacy.deploy.facts import Disk, Facts

TEXT = """
[cluster]
name = "shop"
engine = "postgresql"
[tls]
mode = "require"
[nodes]
a.host = "db1"
b.host = "db2"
c.host = "db3"
"""


def empty(node, disk=None, **changes):
    own = {"has_certificate": False, "has_state": False, "level": 0, "free_bytes": 1 << 40}
    facts = Facts(
        has_systemd=True,
        has_apt=True,
        python="/usr/bin/python3.15",
        processor="x86_64",
        has_venv=True,
        has_release=False,
        has_program=False,
        free_bytes=1 << 40,
        config_path="/etc/primacy/primacy.toml",
        config_text="",
        secret_digest="",
        has_seed=False,
        services={},
        disks={node: Disk(**own | (disk or {}))},
    )
    return msgspec.structs.replace(facts, **changes)
