"""Runs statements in the database `shop`, reads all of it, and takes a node's files back."""

import shutil
import subprocess

from tests.integration.mariadb.conftest import WITHIN_S, Node

from primacy.engines.mariadb.connection import rows


async def in_shop(node: Node, work):
    def query(connection):
        rows(connection, "USE shop")
        return work(connection)

    session = node.session()
    try:
        return await session.run(query, within_s=WITHIN_S)
    finally:
        session.reset()


async def in_one_session(node: Node, *statements: str) -> None:
    await in_shop(node, lambda connection: [rows(connection, each) for each in statements])


async def contents(node: Node) -> dict:
    """Return the definitions, rows and prepared transactions."""

    def read(connection):
        queries = [
            "XA RECOVER",
            "SELECT * FROM information_schema.SCHEMATA",
            "SELECT TRIGGER_NAME, ACTION_STATEMENT FROM information_schema.TRIGGERS",
            "SELECT name, body FROM mysql.proc WHERE db = 'shop'",
            "SELECT name FROM mysql.event",
            "SELECT User, Host FROM mysql.global_priv WHERE User NOT LIKE 'primacy%'",
            "SELECT * FROM mysql.db",
        ]
        for row in rows(connection, "SHOW TABLES"):
            name = row["Tables_in_shop"].replace("`", "``")
            queries += [f"SHOW CREATE TABLE `{name}`", f"SELECT * FROM `{name}`"]
        return {query: sorted(map(repr, rows(connection, query))) for query in queries}

    return await in_shop(node, read)


def saved_files(node: Node):
    """Copy the files of a stopped node, and return a function that puts them back."""
    layout = node.settings.layout
    folders = [layout.data, layout.notes]
    for folder in folders:
        subprocess.run(["cp", "-a", "--sparse=always", folder, f"{folder}-saved"], check=True)

    def restore():
        for folder in folders:
            shutil.rmtree(folder)
            subprocess.run(["cp", "-a", f"{folder}-saved", folder], check=True)
        node.restart_agent()

    return restore
