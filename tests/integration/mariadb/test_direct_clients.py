"""A primary keeps only the direct clients that `router.direct_clients` lists."""

import subprocess
import sys
from contextlib import closing

import pytest
from tests.integration.partial import clients
from tests.integration.partial.testbed import SPARE, running
from tests.polling import until

from primacy.local.network import why_no_namespaces

UNLISTED_CLIENT = """
import pathlib, sys, pymysql
from tests.integration.partial import clients
from primacy.config import load
clients.PASSWORD = input()
config = load(pathlib.Path(sys.argv[1]))
primary, replica = map(config.node, sys.argv[2:])
addresses = primary.rw, replica.database_address, primary.database_address
routed, reader, direct = (clients.connect(config, [each]) for each in addresses)
try:
    direct.query("DO SLEEP(60)")
except pymysql.OperationalError:
    routed.query("DO 0")
    reader.query("DO 0")
    print("only the direct client was disconnected")
"""
UPGRADE_CHECK = """
import asyncio, pathlib, sys
from primacy.deploy.tasks import cut_off
text = pathlib.Path(sys.argv[1]).read_text().replace("direct_clients", "# direct_clients")
print(asyncio.run(cut_off(config=sys.argv[1], text=text, node=sys.argv[2])))
"""


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_only_listed_clients_can_stay_on_the_own_port_of_a_primary(engine, tmp_path, request):
    if missing := why_no_namespaces():
        pytest.skip(f"unavailable: {missing}")
    with running(engine, 20.0, tmp_path) as bed:
        config, network, path = bed.config, bed.processes.network, str(bed.processes.config_path)
        primary = bed.wait_until_healthy().primary
        replica = next(each for each in config.data_nodes if each != primary)

        def output_on(host, *arguments):
            argv = network.inside(host, [sys.executable, *arguments])
            given = {"input": clients.PASSWORD, "cwd": request.config.rootpath, "text": True}
            return subprocess.run(argv, **given, stdout=subprocess.PIPE, check=False).stdout

        with closing(clients.connect(config, [config.node(primary).database_address])) as listed:
            assert "only the" in output_on(SPARE, "-c", UNLISTED_CLIENT, path, primary, replica)
            status = ("-m", "primacy", "status", "-c", path)
            label = f"{clients.USER} at {network.host(SPARE)}"
            until(lambda: label in output_on(primary, *status), "status names it", within_s=30)
            problems = output_on(primary, "-c", UPGRADE_CHECK, path, primary)
            assert f"{clients.USER} at {network.clients_host}" in problems
            listed.query("DO 0")
