"""Reads the clients' sessions from the process list and InnoDB's list of transactions."""

from primacy.engines.activity import LISTED_MAX, LONG_S, Activity, OpenTransaction
from primacy.engines.mariadb.blockers import client_sessions
from primacy.engines.mariadb.connection import Connection, is_mariadb, rows, value

_AGES = (
    "SELECT trx_mysql_thread_id AS id, TIMESTAMPDIFF(SECOND, trx_started, NOW()) AS age_s"
    " FROM information_schema.INNODB_TRX ORDER BY trx_started"
)


def read_activity(connection: Connection) -> Activity:
    """Return the version, the number of clients, and the transactions open for `LONG_S`."""
    clients = {each["ID"]: each for each in client_sessions(connection)}
    rows(connection, "SET SESSION time_zone = 'SYSTEM'")  # The zone of `trx_started`.
    transactions = [
        OpenTransaction(age_s, str(each["id"]), str(client["USER"]), str(client["COMMAND"]))
        for each in rows(connection, _AGES)
        if (client := clients.get(each["id"])) and (age_s := float(str(each["age_s"]))) >= LONG_S
    ]
    release = str(value(connection, "SELECT VERSION()")).partition("-")[0]
    return Activity(
        version=f"{'MariaDB' if is_mariadb(connection) else 'MySQL'} {release}",
        connections=len(clients),
        long_transactions=tuple(transactions[:LISTED_MAX]),
    )
