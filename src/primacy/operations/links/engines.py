"""The engines that support links."""

from collections.abc import Callable
from pkgutil import resolve_name

from primacy.config import ENGINE_KEYS, Config
from primacy.errors import Rejected
from primacy.multiprimary.api import SiteEngine


def check_engine(engine: str) -> None:
    supported = [name for name, entry in ENGINE_KEYS.items() if entry.site]
    if engine not in supported:
        raise Rejected(
            f"the {engine} engine does not support links between sites",
            hint=f"Multi-primary replication needs {' or '.join(reversed(supported))}."
            f" With {engine}, place replicas of one cluster in the other regions.",
        )


def site_engine(config: Callable[[], Config], url: str = "") -> SiteEngine:
    """`config` returns the current configuration. `url` replaces the default login."""
    current = config()
    check_engine(current.cluster.engine)
    engine: SiteEngine = resolve_name(current.engine.site)(config, url)
    return engine
