"""An application whose store user may write only below `sharding/`, as the manual advises."""

from contextlib import closing
from dataclasses import replace

import msgspec
import pytest
from tests.integration.sharding.bank import ACCOUNTS, BALANCE, accounts_on, open_bank, transfer
from tests.integration.sharding.clusters import engines

import primacy
from primacy.cli.main import exit_code_of
from primacy.sharding.map.encoding import MAP_BYTES_MAX
from primacy.sharding.map.url import ShardedUrl

pytestmark = pytest.mark.integration


def url_of_store_user(group):
    config = str(group.first.config_path)
    assert exit_code_of(["user", "grant", "shop", "--write", "sharding/", "-c", config]) == 0
    assert exit_code_of(["certs", "issue", "--user", "shop", "-c", config]) == 0
    url, tls = ShardedUrl.parse(group.url), group.first.config_path.parent / "tls"
    store = f"{url.store.partition('?')[0]}?tls_ca={tls}/ca.crt&tls_cert={tls}/user-shop.pem"
    return replace(url, store=store).render()


@pytest.mark.parametrize("engine", engines("sqlite"))
def test_the_user_changes_rows_and_a_schema_of_many_columns(engine):
    with (
        open_bank(engine, nodes=1, options={"tls": True}) as group,
        closing(primacy.connect(url_of_store_user(group))) as db,
    ):
        with db:
            transfer(db, "one", accounts_on(db, "s1")[0], accounts_on(db, "s2")[0], 5)
        assert db.next_id() < db.next_id()
        columns = ", ".join(f"{'c' * 55}{number} INTEGER" for number in range(800))
        for number in range(8):
            db.execute(f"CREATE TABLE wide{number} ({columns})")
            db.commit()
        assert len(msgspec.json.encode(db.shard_map)) > MAP_BYTES_MAX
        total = db.execute("SELECT count(*), sum(balance) FROM accounts").fetchone()
        assert total == (ACCOUNTS, ACCOUNTS * BALANCE)
