"""A router with its gate in front of a real primary, and a stand-in for the agent's checks."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

from tests.integration.mariadb.conftest import SECRET, WITHIN_S, A
from tests.integration.routing.conftest import World
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import Session, Target, rows
from primacy.routing.listeners import PortKind
from primacy.routing.reply_gate.statements import gate_of_node
from primacy.runtime.features import FeatureGate, Level

PATIENCE_S = 0.3
"""A reply that is not held arrives in this time, unless the machine stalls."""


class Client:
    def __init__(self, address):
        target = Target(login=Login("app", "app"), where=address, connect_s=30, read_s=WITHIN_S)
        self.session = Session("client", target)

    async def run(self, statement):
        return await self.session.run(lambda c: rows(c, statement), within_s=WITHIN_S)

    def start(self, statement):
        return asyncio.create_task(self.run(statement))


async def is_held(*replies):
    return not (await asyncio.wait(replies, timeout=PATIENCE_S))[0]


@asynccontextmanager
async def gated(node):
    """Yield the gate, and a function that makes a client which has logged in through it."""
    settings = node.settings
    is_mariadb = settings.dialect.engine == "mariadb"
    await node.sql("GRANT ALL ON shop.* TO app@'%'")
    await node.app("DO 0")  # MySQL then has the password in its cache.
    gate = gate_of_node(settings.layout, SECRET, SystemClock(), holds_commits=is_mariadb)
    async with World() as world, AsyncExitStack() as stack:
        await world.lead(A, 1)
        await world.start(A, gate=gate, databases=settings.peers, send_proxy_header=is_mariadb)

        async def connect(kind=PortKind.RW):
            client = Client(world.routers[A].addresses[kind])
            stack.callback(client.session.reset)
            client.id = (await client.run("SELECT CONNECTION_ID() AS id"))[0]["id"]
            return client

        yield SimpleNamespace(gate=gate, connect=connect)


@asynccontextmanager
async def checks_of(node):
    """Yield a queue of the router's questions, each as a connection's ID and the way to answer."""
    questions = asyncio.Queue()

    async def serve(reader, writer):
        questions.put_nowait((int.from_bytes(await reader.readexactly(4), "little"), writer))

    server = await asyncio.start_unix_server(serve, node.settings.layout.checks_socket)
    try:
        yield questions
    finally:
        server.close()


async def statements_wait_for_the_agent(node, router):
    author, other = await router.connect(), await router.connect()
    await author.run("CREATE PROCEDURE shop.migrate() CREATE TABLE shop.made (id INT)")
    await author.run("DO 0")
    FeatureGate(node.settings.state_dir).record(Level.V10)
    reply = author.start("CALL shop.migrate()")
    await eventually(lambda: router.gate.held_count == 1)
    await other.run("INSERT INTO shop.t VALUES (100, 0)")
    await other.run(f"KILL QUERY {author.id}")
    assert await is_held(reply), "no agent listens yet"
    async with checks_of(node) as questions:
        asked, writer = await questions.get()
        writer.close()  # The agent restarts.
        again, writer = await questions.get()
        assert asked == again == author.id
        assert await is_held(reply)
        writer.write(b"\1")
        writer.close()
        await reply
        await author.run("INSERT INTO shop.made VALUES (1)")

        reader = await router.connect(PortKind.RO)
        reply = reader.start("CREATE TABLE shop.large SELECT REPEAT('x', 1000000) AS body")
        asked, writer = await questions.get()
        assert asked == reader.id, "a read-only port that leads to the primary is no way around"
        writer.write(b"\1")
        writer.close()
        await reply
        assert questions.empty()
