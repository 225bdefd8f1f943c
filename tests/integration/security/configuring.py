"""Runs commands on a cluster, and applies changes of its configuration."""

import tomlkit
from tests.integration.security.support import cli

from primacy.local.options import merged


def apply(cluster, settings, code=0):
    new = cluster.directory / "new.toml"
    tree = tomlkit.parse(cluster.config_path.read_text()).unwrap()
    new.write_text(tomlkit.dumps(merged(tree, settings)))
    cli(cluster, "config", "apply", new, code=code)
