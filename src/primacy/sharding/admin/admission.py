"""The checks that `primacy shard add` makes before it changes anything.

Clients must be able to log in to the new shard, and the user with which each shard is registered
must have the privileges that moving rows needs.

A shard's *registered user* is the one in the URL with which it was added. The *gateway* serves
PostgreSQL's protocol in front of the shards, and logs in to each as its client.
"""

from dataclasses import replace

from primacy.coordination.jobs import Report
from primacy.driver.exceptions import InterfaceError
from primacy.errors import Rejected
from primacy.sharding.control import Control
from primacy.sharding.map.model import Shard, ShardMap
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.sessions import open_session

SAME_PASSWORD = (
    "Copy the first cluster's NAME.password into this cluster's directory, and run `primacy deploy"
    " --reset-password` there. Without `primacy deploy`, also change the password in the database."
)
NO_SESSION_MODE = (
    "its own URL would serve a part of a table as the whole, since no router checks it"
)
SET_SESSION_MODE = 'Set router.mode = "session" there, and register the addresses of its routers.'


def check_routers(control: Control, shard: Shard) -> None:
    """Raise `Rejected` unless all shards, with the new one, can enforce their guards."""
    for name in (*control.map.shards, shard.name):
        if not control.session(name).refuses_reads():
            raise Rejected(f"{name}: {NO_SESSION_MODE}; nothing was changed", hint=SET_SESSION_MODE)


def check_login(control: Control, shard: Shard, timeout_s: float) -> None:
    """Raise `Rejected` unless the first shard's user and password also work on `shard`.

    A client of the gateway, or of a URL with a user, has one password for all shards.
    """
    first = control.map.shards[control.map.first_shard]
    user, password = control.url.login(first)
    has_gateway = control.map.engine == "postgresql"
    if not password or not (has_gateway or control.url.login(shard)[0] == user):
        return
    client = replace(control.url, user=user, secret=password)
    try:
        with open_session(client.shard_url(shard), timeout_s=timeout_s) as session:
            # A session logs in only at its first statement.
            session.query("SELECT 1")
            obstacle = session.obstacle_to_gateway()
    except (InterfaceError, Rejected) as error:
        raise Rejected(
            f"{user} cannot log in to {shard.name} with its password for {first.name}, as clients"
            " of the sharded database will; nothing was changed",
            hint=f"{SAME_PASSWORD.replace('NAME', user)} Then repeat the command.",
        ) from error
    if obstacle and not control.session(first.name).obstacle_to_gateway():
        raise Rejected(
            f"the gateway could not use {shard.name}, because {obstacle}; nothing was changed",
            hint=f"Let it authenticate {user} as {first.name} does, and repeat the command.",
        )


def check_privileges(control: Control, shard: Shard, report: Report) -> None:
    """Check that the registered users may move rows, on the present shards and on `shard`.

    A privilege that a sharded or reference table needs is required. One that only an unsharded
    table would need, if it were distributed later, is reported as a note.
    """
    catalog = control.catalog(control.map.first_shard)
    # A table without columns has been declared, but not created yet.
    tables = [each for each in control.map.tables.values() if each.columns]
    declared = [each for each in tables if each.scheme != "unsharded"]
    for wanted in (declared, tables):
        remedies = [
            f"on {name}: {remedy}"
            for name in (*control.map.shards, shard.name)
            for remedy in rows_of(control.session(name)).missing_privileges(catalog, wanted)
        ]
        if remedies and wanted is declared:
            raise Rejected(
                f"rows could not be moved to {shard.name}; nothing was changed",
                hint="Do this as an administrator, and repeat the command:\n" + "\n".join(remedies),
            )
        for remedy in remedies:
            report(f"Note: before you declare further tables, do this {remedy}")


def differing_passwords(url: ShardedUrl, current: ShardMap) -> list[str]:
    """The shards that were registered with the first shard's user, but another password."""
    first, *others = current.shards.values()
    user, password = url.login(first)
    return [
        each.name
        for each in others
        if password and (login := url.login(each))[0] == user and login[1] != password
    ]
