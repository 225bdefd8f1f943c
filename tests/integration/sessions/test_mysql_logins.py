"""Clients whose logins need more from the router than relaying."""

import subprocess
from urllib.parse import urlsplit

import pymysql
import pytest
from tests import servers
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, opened

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

PERSISTENT = """
[, $port, $user, $password] = $argv;
while (fgets(STDIN)) {
    $link = new mysqli('p:127.0.0.1', $user, $password, 'app', (int) $port);
    $statement = $link->prepare('SELECT @@port, @left');
    $statement->execute();
    echo $link->thread_id, ' ', implode(' ', $statement->get_result()->fetch_row()), "\\n";
    $link->query('SET @left = 1');
    $link->close();
}
"""
COMPRESSING = """
[, $port, $user, $password] = $argv;
mysqli_init()->real_connect('127.0.0.1', $user, $password, '', $port, null, MYSQLI_CLIENT_COMPRESS);
"""


@pytest.fixture(scope="module", params=["mariadb-newest", "mysql"])
def cluster(request):
    with mysql_cluster(request.param) as made:
        yield made


def php(cluster, program):
    url = urlsplit(cluster.url)
    return [servers.program("php", "php"), "-r", program, str(url.port), url.username, url.password]


def test_a_persistent_connection_of_php_moves(cluster):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(php(cluster, PERSISTENT), **pipes) as process:

        def request():
            print(file=process.stdin, flush=True)
            return process.stdout.readline().split()

        session, _ = request()
        assert request()[0] == session
        for _ in range(2):
            port = cluster.config.nodes[cluster.switchover()].database_port
            assert request() == request() == [session, str(port)]
            cluster.wait_until_ready()


def test_compression_is_refused_with_its_remedy(cluster):
    done = subprocess.run(
        php(cluster, COMPRESSING), capture_output=True, text=True, timeout=60, check=False
    )
    assert (
        'does not support compression. Turn it off, or set router.mode = "tcp"'
        in done.stdout + done.stderr
    )


def test_an_account_that_requires_a_certificate_is_told_why_it_is_refused(cluster):
    as_root(cluster, "CREATE USER certified IDENTIFIED BY 'secret' REQUIRE X509")
    login = {"password": "secret", "database": None, "ssl_disabled": False}
    for user in ("certified", "app"):  # The refusal must not tell the accounts apart.
        with pytest.raises(pymysql.OperationalError, match="requires a client certificate"):
            opened(cluster, cluster.url, user=user, ssl={"check_hostname": False}, **login)


@pytest.mark.not_on("mysql")
def test_mariadbs_client_accepts_the_routers_own_certificate(cluster):
    url = urlsplit(cluster.url)
    argv = [servers.program("mariadb-newest", "mariadb"), "--no-defaults", "-Ne", "SELECT 1"]
    # The client checks no certificate for the names localhost and 127.0.0.1.
    argv += ["-h127.1", f"-P{url.port}", f"-u{url.username}", f"-p{url.password}"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "1\n", done.stderr
