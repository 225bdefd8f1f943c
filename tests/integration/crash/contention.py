"""Several clients change the same few rows, which have a secondary and a unique index.

A transfer moves its own number from one account to another, stamps both with values made from that
number, and records itself. The recorded transfers therefore determine the accounts.
"""

import random

from tests.integration.crash.dialects import Sqlite, query
from tests.integration.crash.ledger import Ledger

ACCOUNT_COUNT = 12
INDEXES = {"by_balance": "balance", "by_stamp": "stamp"}


def create(connection, indexes: dict[str, str] = INDEXES) -> None:
    accounts = ", ".join(f"({key}, 0, {-1 - key})" for key in range(ACCOUNT_COUNT))
    query(
        connection,
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, stamp INTEGER)",
        *(
            f"CREATE {'UNIQUE ' * (column == 'stamp')}INDEX {name} ON accounts ({column})"
            for name, column in indexes.items()
        ),
        "CREATE TABLE transfers (id INTEGER PRIMARY KEY, source INTEGER, target INTEGER)",
        f"INSERT INTO accounts VALUES {accounts}",
    )


def transfer(connection, ledger: Ledger, key: int, rng: random.Random) -> None:
    """The accounts are locked in order, so that no client meets a deadlock."""
    source, target = sorted(rng.sample(range(ACCOUNT_COUNT), 2))
    query(
        connection,
        "BEGIN",
        f"UPDATE accounts SET balance = balance - {key}, stamp = {2 * key} WHERE id = {source}",
        f"UPDATE accounts SET balance = balance + {key}, stamp = {2 * key + 1} WHERE id = {target}",
        f"INSERT INTO transfers VALUES ({key}, {source}, {target})",
    )
    with ledger.transfers.adding(key, (source, target)):
        query(connection, "COMMIT")


def check(
    connection, dialect: Sqlite, ledger: Ledger, where: str, indexes: dict[str, str] = INDEXES
) -> list[tuple]:
    """Return the accounts, so that the copies can be compared."""
    transfers = {key: tuple(ends) for key, *ends in query(connection, "SELECT * FROM transfers")}
    ledger.transfers.decide(transfers)
    wrong = sorted({*transfers.items()} ^ {*ledger.transfers.rows.items()})
    assert not wrong, f"{where}, transfers has missing or surplus rows: {wrong[:10]}"
    accounts = query(connection, "SELECT id, balance, stamp FROM accounts ORDER BY id")
    assert [row[0] for row in accounts] == list(range(ACCOUNT_COUNT)), f"{where}: {accounts}"
    for account, balance, stamp in accounts:
        stamps = {
            2 * key + side: key if side else -key
            for key, ends in transfers.items()
            for side in (0, 1)
            if ends[side] == account
        }
        assert balance == sum(stamps.values()), f"{where}, account {account} has a wrong balance"
        assert stamp in (stamps or [-1 - account]), f"{where}, account {account} has a wrong stamp"
    for position, (index, column) in enumerate(indexes.items(), 1):
        found = dialect.read_through(connection, "accounts", index, column)
        expected = [(row[position], row[0]) for row in accounts]
        assert sorted(found) == sorted(expected), f"{where}, {index} differs from its table"
    return accounts
