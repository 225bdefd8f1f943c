"""Reads the schema of one shard."""

from primacy.sharding.query.catalog import mysql, postgresql, sqlite
from primacy.sharding.query.catalog.model import Catalog, Fetch

__all__ = ["Catalog", "load_catalog"]


def load_catalog(engine: str, fetch: Fetch) -> Catalog:
    """`fetch` runs a query without parameters and returns its rows."""
    catalog = Catalog(engine)
    {"sqlite": sqlite.load, "postgresql": postgresql.load}.get(engine, mysql.load)(catalog, fetch)
    return catalog
