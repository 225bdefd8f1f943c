"""The SQLAlchemy dialects for `primacy+shards://` URLs. The URL's path names the engine."""

from importlib import import_module
from typing import Any

from sqlalchemy import URL
from sqlalchemy.engine import Dialect

from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.url import ShardedUrl


class ShardsDialect(Dialect):
    """The entry point, which only chooses the engine's dialect."""

    @classmethod
    def get_dialect_cls(cls, url: URL) -> Any:
        return _module(url).Blocking

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> Any:
        return _module(url).Async


def _module(url: URL) -> Any:
    """Import the module of the URL's engine. Each has the dialects `Blocking` and `Async`."""
    engine = ShardedUrl.parse(url.render_as_string(hide_password=False)).engine
    return import_module(DIALECTS[engine].sqlalchemy)
