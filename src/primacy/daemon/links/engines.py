"""The engines that support links."""

import importlib
from collections.abc import Callable

from primacy.config import Config
from primacy.errors import Rejected
from primacy.multiprimary.api import SiteEngine

SITE_ENGINES = {"sqlite": "SqliteSite", "mariadb": "MariaDbSite"}
"""Maps an engine to its class in the module of this package that has the engine's name."""


def check_engine(engine: str) -> None:
    if engine not in SITE_ENGINES:
        raise Rejected(
            f"the {engine} engine does not support links between sites",
            hint=f"Multi-primary replication needs {' or '.join(SITE_ENGINES)}. With {engine},"
            " place replicas of one cluster in the other regions.",
        )


def site_engine(config: Callable[[], Config], url: str = "") -> SiteEngine:
    """`config` returns the current configuration. `url` replaces the default login."""
    name = config().cluster.engine
    check_engine(name)
    module = importlib.import_module(f"primacy.daemon.links.{name}")
    engine: SiteEngine = getattr(module, SITE_ENGINES[name])(config, url)
    return engine
