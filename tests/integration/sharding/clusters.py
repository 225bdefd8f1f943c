"""Settings and parameters for the clusters of the sharding tests."""

from urllib.parse import urlsplit

import pytest
from tests.servers import program


def engines(*in_ci):
    """All engines as parameters. Those that are not named run only in the soak tests."""
    return [
        pytest.param(
            name,
            marks=[pytest.mark.servers] * (name != "sqlite")
            + [pytest.mark.soak] * (name not in in_ci),
        )
        for name in ("sqlite", "postgresql", "mariadb", "mysql")
    ]


def patient_settings(engine, **overrides):
    """Limits that a slow machine does not reach."""
    settings = {"cluster": {"lease_ttl_s": 30}}
    if engine == "sqlite":
        settings["sqlite"] = {"transaction_idle_s": 25}
    if engine == "mysql":
        settings["mysql"] = {"server": program("mysql", "mysqld")}
    return settings | overrides


def url_of_routers(cluster):
    """The URL of a deployed cluster. The forwarder would hide which host is frozen."""
    url = urlsplit(cluster.url)
    routers = ",".join(str(node.rw) for node in cluster.config.nodes.values())
    return cluster.url.replace(f"@{url.hostname}:{url.port}/", f"@{routers}/")
