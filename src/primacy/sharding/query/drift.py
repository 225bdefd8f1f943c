"""Compares the schemas of the shards. A difference between them is called *drift*.

A catalog's `definitions` has a text for each object, under a label such as "index by_name".
"""

from collections.abc import Mapping
from hashlib import sha256

from primacy.sharding.query.catalog import Catalog


def find_drift(catalogs: Mapping[str, Catalog]) -> list[str]:
    """Describe each object that is missing on a shard or defined differently there."""
    differences = []
    for label in sorted({label for each in catalogs.values() for label in each.definitions}):
        variants: dict[str | None, list[str]] = {}
        for shard, catalog in catalogs.items():
            variants.setdefault(catalog.definitions.get(label), []).append(shard)
        if missing := variants.pop(None, None):
            differences.append(f"{label} is missing on {', '.join(missing)}")
        if len(variants) > 1:
            differences.append(
                f"{label} differs between {' and '.join(map(', '.join, variants.values()))}"
            )
    return differences


def fingerprint(catalog: Catalog) -> str:
    """Return a hash of the whole schema.

    The record of an unfinished schema change stores it, so all releases must compute the same.
    """
    definitions = catalog.definitions
    pairs = ", ".join([f"({label!r}, {definitions[label]!r})" for label in sorted(definitions)])
    return sha256(f"[{pairs}]".encode()).hexdigest()[:16]
