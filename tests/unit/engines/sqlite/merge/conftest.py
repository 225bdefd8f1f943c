from itertools import count

import pytest
from tests.unit.engines.sqlite.merge.sites import LocalSite
from tests.unit.engines.sqlite.storage.pair import OldClock


@pytest.fixture
def make_sites(tmp_path, monkeypatch):
    """Link sites that start with the same contents. They share a clock, so later writes win."""
    ticks, made = count(), []
    monkeypatch.setattr(OldClock, "wall_s", lambda _: 1e9 + next(ticks) / 500)

    def make(*statements, names="ab", is_linked=True, settings=None, accepts_drops=False):
        for name in names:
            made.append(site := LocalSite(tmp_path, name, settings))
            for sql in statements:
                site.run(sql)
            if is_linked:
                site.site.enable(name, len(made))
        sites = made[-len(names) :]
        for site in sites if accepts_drops else ():
            site.peers = sites
        return sites

    yield make
    for site in made:
        site.close()
