"""Later commands reach the hosts in the way that `primacy deploy` did."""

import pytest
from tests.unit.deploy.empty_hosts import TEXT

from primacy.deploy.logins import Login, logins_for, save_logins
from primacy.errors import Rejected
from primacy.model import Address
from primacy.net.tunnels import ENTRANCES, routed_url
from primacy.operations.config_apply import validate


def test_replacement_host_inherits_the_user_but_not_the_destination(tmp_path):
    config = validate(TEXT, tmp_path, "")
    save_logins(tmp_path, logins_for(config, {"b": "second", "c": "third"}, "admin"))
    moved = validate(TEXT.replace("db3", "db4"), tmp_path, "")
    kept = {"db1": Login("db1", "admin"), "db2": Login("second", "admin")}
    assert logins_for(moved) == kept | {"db4": Login("db4", "admin")}
    assert logins_for(moved, user="root", only=["c"]) == kept | {"db4": Login("db4", "root")}


@pytest.mark.parametrize("text", ["", "[]", '{"db1": 1}', '{"db1": {"destination": "-oX=y"}}'])
def test_invalid_file_is_refused(text, tmp_path):
    (tmp_path / "primacy.ssh").write_text(text)
    with pytest.raises(Rejected):
        assert logins_for(validate(TEXT, tmp_path, ""))["db1"].command


def test_only_the_hosts_of_a_url_are_routed(monkeypatch):
    monkeypatch.setitem(ENTRANCES, Address("db1", 3307), lambda: Address("127.0.0.1", 9))
    url = "postgresql://db1:3307@{},db2:3307/app?x=db1:3307"
    assert routed_url(url.format("db1:3307")) == url.format("127.0.0.1:9")
