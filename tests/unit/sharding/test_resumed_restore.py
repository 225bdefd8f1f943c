"""An interrupted restore of shards continues with its point, unless the request has changed."""

from types import SimpleNamespace

import pytest

from primacy.errors import Rejected
from primacy.sharding.restore import restoring

TIMES = {"older": 10.0, "begun": 20.0, "newer": 30.0}


@pytest.fixture
def choose(tmp_path, monkeypatch):
    def load_point(_, name):
        return SimpleNamespace(name=name, map=SimpleNamespace(shards=["s1"]), positions={})

    monkeypatch.setattr(restoring, "list_points", lambda _: TIMES)
    monkeypatch.setattr(restoring, "load_point", load_point)
    archive = SimpleNamespace(storage=None, label=SimpleNamespace(id="archive"))

    def run(begun, time_s):
        (tmp_path / ".restore-point").write_text(f"archive {begun}")
        return restoring.DatabaseRestore(archive, None, tmp_path, str).choose(time_s).name

    return run


@pytest.mark.parametrize("time_s", [20.0, 35.0, None])
def test_restore_continues_with_the_point_that_it_began(choose, time_s):
    assert choose("begun", time_s) == "begun"


@pytest.mark.parametrize(("begun", "time_s"), [("begun", 19.9), ("pruned", None)])
def test_restore_does_not_continue_with_a_later_or_missing_point(choose, begun, time_s):
    with pytest.raises(Rejected, match="another unfinished restore"):
        choose(begun, time_s)
