"""A catalog is recorded only if it cannot be ahead of the log or behind it."""

import pytest

from primacy.engines.mariadb.recovery import catalog_watch
from primacy.engines.mariadb.recovery.unlogged_changes import Catalog

CATALOG = Catalog(1, "", "")
GRANT = "GRANT SELECT ON shop.* TO app"


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("SELECT 1", "SELECT 1", ("0-1-7", CATALOG)),
        (GRANT, "SELECT 1", None),
        ("SELECT 1", GRANT, None),
    ],
)
def test_change_that_overlaps_the_reading_prevents_a_record(monkeypatch, before, after, expected):
    running = [{"head": before}]

    def read_catalog(_connection):
        running[0] = {"head": after}
        return CATALOG

    monkeypatch.setattr(catalog_watch, "rows", lambda *_: running)
    monkeypatch.setattr(catalog_watch, "value", lambda *_: "0-1-7")
    monkeypatch.setattr(catalog_watch, "_read_catalog", read_catalog)
    assert catalog_watch._read_logged(None) == expected  # noqa: SLF001 - the order is its job.
