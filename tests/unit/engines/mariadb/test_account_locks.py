"""A repair of the accounts locks out the nodes that are excluded when it gets to them."""

from unittest.mock import MagicMock

from primacy.clock import SystemClock
from primacy.engines.mariadb import account_repair
from primacy.engines.mariadb.accounts import replication_account


async def test_a_node_that_is_admitted_during_a_repair_is_not_locked_again(monkeypatch):
    server = MagicMock(locked_nodes=frozenset("bc"))
    locked = []

    def admit_c(_):
        server.locked_nodes = frozenset("b")
        return []

    class Session(MagicMock):
        async def run(self, query, **_):
            return query(None)

    replacements = {
        "Session": lambda *_, **__: Session(),
        "maintenance_session": lambda *_, **__: Session(),
        "account_statements": admit_c,
        "nodes_with_accounts": lambda _: set("abcd"),
        "rows": lambda _, __, *accounts: locked.extend(accounts),
    }
    for name in ("Target", "save_definitions", "write_secrets"):
        replacements[name] = MagicMock()
    for name, replacement in replacements.items():
        monkeypatch.setattr(account_repair, name, replacement)
    monkeypatch.setattr(account_repair.AccountRepair, "_read", MagicMock())
    settings = MagicMock(peers=dict.fromkeys("abc"))
    repair = account_repair.AccountRepair(settings, server, SystemClock(), MagicMock())
    assert await repair._repair(is_primary=True)  # noqa: SLF001 - a check would start it later.
    assert locked == [replication_account(node) for node in "bd"]
