"""Real drivers and keepalived, configured as in docs/manual/clients.md, leave a silent host."""

import os
import random
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
import tomlkit
from tests import servers
from tests.integration.cli.systemd_sandbox import systemd_world
from tests.integration.manual.blocks import FENCED, ROOT
from tests.integration.membership.hosts import PRIMACY, Hosts, wait_for
from tests.ports import free_ports

from primacy.config import load
from primacy.deploy.servers import server_of
from primacy.local.network import Namespaces, why_no_namespaces
from primacy.runtime import systemd_watchdog

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

GUIDE = (ROOT / "docs/manual/clients.md").read_text()
BLOCKS = [each["text"].strip() for each in FENCED.finditer(GUIDE)]
LIBPQ, PDO, JDBC_POSTGRESQL, JDBC_MARIADB, ASYNCPG, NODE, MYSQL, PYMYSQL = BLOCKS[:8]
(KEEPALIVED,) = (block for block in BLOCKS if "vrrp_instance" in block)
SQLITE = re.search('"(primacy://.*)"', (ROOT / "docs/topics/frameworks.md").read_text())[1]
"""A unit test checks that this URL, `LIBPQ` and `MYSQL` are those that `deploy` prints."""
INSERT = '"INSERT INTO t VALUES (1)"'
WRITE_TWICE = f"""
for _ in range(2):
    connection.cursor().execute({INSERT}); connection.commit(); input("written\\n")
"""
JAVA = f"""class Writer {{ public static void main(String[] arguments) throws Exception {{
    var statement = java.sql.DriverManager.getConnection("URL").createStatement();
    for (int i = 0; i < 2; i++) {{
        statement.execute({INSERT}); System.out.println("written"); System.in.read();
    }}
}} }}"""


def with_sqlalchemy(url):
    connect = f"connection = sqlalchemy.create_engine({url!r}).raw_connection()"
    return f"import sqlalchemy; {connect}{WRITE_TWICE}"


def with_django(url):
    parsers = {"dj_database_url": "parse", "environ": "Env.db_url_config"}
    return {
        f"with_{module}.py": f"""
import {module}, primacy.integrations.django
from django.conf import settings
from django.db import connection
settings.configure(DATABASES={{"default": {module}.{function}({url!r})}}){WRITE_TWICE}"""
        for module, function in parsers.items()
    }


CLIENTS = {
    "postgresql": {
        "libpq.py": f"import psycopg; connection = psycopg.connect({LIBPQ!r}){WRITE_TWICE}",
        "psql.sh": f"""exec psql -Xq -v ON_ERROR_STOP=1 '{LIBPQ}' \\
            -c {INSERT} -c '\\! echo written; read line' -c {INSERT}""",
        "with_sqlalchemy.py": with_sqlalchemy(LIBPQ.replace("://", "+psycopg://")),
        **with_django(LIBPQ),
        "writer.rb": f"""require "pg"; connection = PG.connect("{LIBPQ}")
            2.times {{ connection.exec({INSERT}); puts "written"; $stdout.flush; gets }}""",
        "writer.php": f"""<?php {PDO}
            foreach ([1, 2] as $_) {{
                $database->exec({INSERT}); echo "written\\n"; fgets(STDIN);
            }}""",
        "Writer.java": JAVA.replace("URL", JDBC_POSTGRESQL),
        "with_asyncpg.py": f"""{ASYNCPG}
import asyncio
run = asyncio.new_event_loop().run_until_complete
connection = run(connect())
for _ in range(2):
    run(connection.execute({INSERT})); input("written\\n")
""",
        "writer.cjs": f"""{NODE}
const write = () => client.query({INSERT}).then(() => console.log("written"));
client.connect().then(write).then(() => process.stdin.once("data", write));
""",
    },
    "mariadb": {
        "with_pymysql.py": PYMYSQL + WRITE_TWICE,
        "with_sqlalchemy.py": with_sqlalchemy(
            MYSQL.replace("://", "+pymysql://").replace("10.0.0.1", "10.0.0.100")
        ),
        "Writer.java": JAVA.replace("URL", JDBC_MARIADB),
    },
    "sqlite": {
        "driver.py": f"import primacy; connection = primacy.connect({SQLITE!r}){WRITE_TWICE}",
        "with_sqlalchemy.py": with_sqlalchemy(f"sqlite+{SQLITE}"),
        **with_django(SQLITE),
    },
}
"""Each program writes once, and again on the same connection after a line of input."""
JARS = "/usr/share/java/postgresql.jar:/usr/share/java/mariadb-java-client.jar"
RUNNERS = {
    ".py": [sys.executable],
    ".sh": ["sh"],
    ".rb": ["ruby"],
    ".php": ["php"],
    ".cjs": ["node"],
    ".java": ["java", "-XX:TieredStopAtLevel=1", "-cp", JARS],
}
WRITES_WITHIN_S = {".sh": 9, ".rb": 9, ".php": 9}
"""These start at once, so the limit can tell `connect_timeout` from `tcp_user_timeout`."""
OTHERS_WRITE_WITHIN_S = 45


class Site:
    """Three nodes with TLS, each in a network namespace with its own keepalived."""

    def __init__(self, stack, engine):
        self.stack, self.engine = stack, engine
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-")))
        root.chmod(0o755)
        self.network = stack.enter_context(closing(Namespaces("abc", random.Random())))
        self.hosts = hosts = stack.enter_context(closing(Hosts(root, self.network)))
        self.subnet = self.network.host("a").removesuffix("1")
        nodes = [f"--node={name}={self.network.host(name)}" for name in "abc"]
        user = ["--user=app"] if engine == "sqlite" else []
        hosts.run("init", "--name=shop", f"--engine={engine}", "--state-dir=state", *nodes, *user)
        for path in hosts.admin.rglob("primacy.toml"):
            tree = tomlkit.parse(path.read_text())
            tree["cluster"]["lease_ttl_s"] = 10.0
            tree["tls"]["extra_hosts"] = [f"{self.subnet}100"]
            if engine != "sqlite":
                tree["router"]["mode"] = "session"
            for node in tree["nodes"].values():
                node["listen"] = "0.0.0.0"
            path.write_text(tomlkit.dumps(tree))
        hosts.install(*"abc")
        primary = hosts.wait_until_healthy()
        config = load(root / primary / "primacy.toml")
        password = hosts.admin / "app.password"
        if engine != "sqlite":
            server_of(config).create_user(config, primary, "app", "PASSWORD")
            password.touch(0o600)
            password.write_text("PASSWORD")
        self.password = password.read_text().strip()
        login = ("--config=primacy.toml", "--user=app", "--password-file", password)
        table = "app.t" if engine == "mariadb" else "t"
        hosts.run("sql", *login, "-c", f"CREATE TABLE {table} (n int)")

    def start(self, command, **options):
        process = self.stack.enter_context(subprocess.Popen(command, text=True, **options))
        self.stack.callback(process.terminate)
        return process

    def start_keepalived(self, node):
        folder = self.hosts.root / node
        text = KEEPALIVED.replace("10.0.0.1:", f"{self.network.host(node)}:")
        text = text.replace("10.0.0.", self.subnet).replace("/etc/primacy", str(folder))
        (folder / "keepalived.conf").write_text(text)
        command = [servers.program("keepalived", "keepalived"), "-nlGP", "-f", "keepalived.conf"]
        command += ["-p", f"{folder}/keepalived.pid", "-r", f"{folder}/vrrp.pid"]
        self.start(self.network.inside(node, command), cwd=folder, env={})

    def run_on(self, node, command):
        return subprocess.check_output(self.network.inside(node, command.split()), text=True)

    def has_address(self, node):
        return f"{self.subnet}100/" in self.run_on(node, "ip address")

    def drop(self, node, match=""):
        for hook in ("input", "output"):
            chain = f"chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }}"
            self.run_on(node, f"nft table inet silence {{ {chain}; }}")

    def client(self, name, text):
        path = self.hosts.admin / name
        path.write_text(text.replace("10.0.0.", self.subnet).replace("PASSWORD", self.password))
        env = os.environ | {"NODE_PATH": str(servers.directory("node-drivers") / "node_modules")}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = self.start([*RUNNERS[path.suffix], path], cwd=path.parent, env=env, **pipes)
        return process if process.stdout.readline() == "written\n" else None

    def clients(self, address):
        return [
            wait_for(partial(self.client, name, text.replace("10.0.0.100", address)))
            for name, text in CLIENTS[self.engine].items()
        ]


@pytest.fixture
def stack():
    if reason := why_no_namespaces():
        pytest.skip(f"unavailable: {reason}")
    with ExitStack() as made:
        yield made


@pytest.mark.parametrize("engine", CLIENTS)
def test_clients_and_the_floating_address_leave_a_silent_host(stack, engine, monkeypatch):
    servers.directory("jdbc")
    servers.directory("php")
    monkeypatch.setenv("PATH", str(servers.directory("ruby-pg") / "bin"), prepend=os.pathsep)
    site = Site(stack, engine)
    site.hosts.run("certs", "rotate")
    for node in "abc":
        site.start_keepalived(node)
        wait_for(lambda: site.has_address("a"))
    connected = site.clients("10.0.0.1")  # The next holder of the address would reset them.
    site.drop("a")
    for client in connected:
        print(file=client.stdin, flush=True)
    if engine != "sqlite":  # Its driver reconnects instead of failing.
        assert all(client.wait(90) for client in connected)
    programs = CLIENTS[engine]
    wait_for(lambda: site.has_address("b") or site.has_address("c"))
    wait_for(partial(site.client, *next(iter(programs.items()))))  # The failover is over.
    for name, text in programs.items():
        began_s = time.monotonic()
        assert site.client(name, text), name
        limit_s = WRITES_WITHIN_S.get(Path(name).suffix, OTHERS_WRITE_WITHIN_S)
        assert time.monotonic() - began_s < limit_s, name


def test_a_router_that_is_cut_off_from_the_primary_gives_up_its_clients(stack):
    site = Site(stack, "postgresql")
    if site.hosts.wait_until_healthy() == "a":
        site.hosts.run("switchover")
    for node in "ab":
        site.start_keepalived(node)
        wait_for(lambda: site.has_address("a"))
    program = CLIENTS["postgresql"]["libpq.py"]
    client = site.client("libpq.py", program)
    site.drop("a", "tcp dport 3309")
    client.communicate("\n\n", timeout=60)
    assert client.returncode
    wait_for(lambda: site.has_address("b") and not site.has_address("a"))
    wait_for(lambda: "a: its router cannot reach" in site.hosts.run("status", status=None))
    assert site.client("libpq.py", program.replace("connect_timeout=4", "connect_timeout=600"))


def test_an_application_router_runs_as_a_service(stack):
    site = Site(stack, "postgresql")
    rw, ro = free_ports(2)
    add = ("app-router", "add", "web", "--role=app", f"--rw-port={rw}", f"--ro-port={ro}")
    option = f"--app-router={site.hosts.json(*add)['bundle']}/router.toml"
    world = stack.enter_context(systemd_world(site.hosts.root / "world"))
    unit = world.run(*PRIMACY, "service", "install", option).stdout.split()[-1]
    world.systemctl("start", unit)
    program = re.sub("@[^']*", f"@127.0.0.1:{rw}/app", CLIENTS["postgresql"]["libpq.py"])
    wait_for(lambda: site.client("libpq.py", program))
    for name in ("KILL", "STOP"):
        world.systemctl("kill", f"--signal={name}", unit)
        wait_for(lambda: site.client("libpq.py", program))
    time.sleep(1.5 * systemd_watchdog.LIMIT_S)  # A router that works is left alone.
    assert "NRestarts=2" in world.run("systemctl", "show", "--property=NRestarts", unit).stdout
    assert "is running" in world.run(*PRIMACY, "service", "uninstall", option).stderr
    world.systemctl("stop", unit)
    assert "removed" in world.run(*PRIMACY, "service", "uninstall", option).stdout
    assert not list((site.hosts.root / "world/etc").rglob("primacy*"))
