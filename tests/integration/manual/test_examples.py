"""The examples of the README and the guides work, in order, with the installed wheel.

To run one part, name its preparation: make soak PART=manual ARGS="-k recipes"
"""

import socket
import sys
from pathlib import Path

import pytest
from tests import servers
from tests.integration.manual import wheels
from tests.integration.manual.blocks import ROOT
from tests.integration.manual.parts import GETTING_STARTED, blocks_of_part, page_of
from tests.integration.manual.preparations import PREPARATIONS
from tests.integration.manual.preparations.first_steps import check_getting_started, check_readme
from tests.integration.manual.sandbox import BlockFailedError

pytestmark = [pytest.mark.integration, pytest.mark.servers]

EXTRAS = "[django,sqlalchemy,postgresql,mysql,mariadb,etcd]"


@pytest.fixture(scope="module")
def venv(tmp_path_factory):
    servers.directory("manual")
    directory = tmp_path_factory.mktemp("installed")
    return wheels.install(directory, *wheels.PINNED, "--compile-bytecode", "pytest", extras=EXTRAS)


@pytest.mark.soak
@pytest.mark.parametrize("part", PREPARATIONS, ids=lambda part: PREPARATIONS[part].__name__)
def test_examples_of_page(part, venv, reader_of):
    reader = reader_of(page_of(part), venv, blocks_of_part(part))
    PREPARATIONS[part](reader)
    reader.finish()


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
def test_restoring_a_table_of_a_server(engine, venv, reader_of):
    part = "manual/backups.md#restoring-one-table"
    reader = reader_of(page_of(part), venv, blocks_of_part(part))
    reader.sh(f"PATH=$VIRTUAL_ENV/bin:{servers.directory(engine)}/bin:$PATH")
    PREPARATIONS[part](reader, engine)


def allow_for_a_slow_machine(reader):
    """Use the installed wheel, a longer lease, and more time for the query after the crash."""
    reader.leave_out("pip install")
    reader.sh("""
        primacy up --set cluster.lease_ttl_s=6 --json >/tmp/first.json
        url=$(python -c 'import json; print(json.load(open("/tmp/first.json"))["url"])')
    """)
    reader.replace('sql -c "SELECT', 'sql "$url?connect_timeout_s=90" -c "SELECT')
    reader.replace("primacy status", "eventually primacy status")


def test_readme_with_the_oldest_dependencies(reader_of, tmp_path_factory):
    directory = tmp_path_factory.mktemp("oldest")
    venv = wheels.install(directory, *wheels.OLDEST)
    reader = reader_of(ROOT / "README.md", venv)
    allow_for_a_slow_machine(reader)
    check_readme(reader)
    reader.finish()
    assert "switchover" in reader.sh("primacy --help")
    reader.python("""
        from urllib.parse import urljoin
        from urllib.request import urlopen
        assert b"primacy_epoch" in urlopen(urljoin(dashboard_url, "/metrics"), timeout=60).read()
    """)


@pytest.mark.soak
def test_getting_started_with_the_python_of_conda(reader_of, tmp_path_factory):
    python = servers.program("conda-python", "python")
    venv = wheels.install(tmp_path_factory.mktemp("conda"), *wheels.PINNED, python=python)
    reader = reader_of(page_of(GETTING_STARTED), venv)
    allow_for_a_slow_machine(reader)
    check_getting_started(reader)
    reader.finish()


@pytest.fixture
def reader_of_text(reader_of, tmp_path):
    venv = tmp_path / "shared/venv"
    (venv / "bin").mkdir(parents=True)
    # The sandbox has its own /tmp, which would hide the environment of a checkout there.
    (venv / "bin/python").symlink_to(Path(sys.executable).resolve())

    def reader_of_text(text):
        (tmp_path / "page.md").write_text(text)
        return reader_of(tmp_path / "page.md", venv)

    return reader_of_text


@pytest.mark.parametrize(
    ("block", "error"),
    [
        ("sh\nfalse\ntrue", "page.md:1 failed"),
        ("sh\nfalse | cat", "page.md:1 failed"),
        ("console\n$ false\noutput", "page.md:1 failed"),
        ("python\nimport asyncio\nawait asyncio.sleep(0)\n1 / 0", "ZeroDivisionError"),
        ("python\nprint([1])  # [2]", "page.md:1 printed"),
        ("sh\necho postgresql://app@10.0.0.1,db2:3307/app", "not set up db2:3307"),
        ("sh\necho 'postgresql://app@/app?host=10.0.0.1,db2&port=3307'", "not set up db2"),
        ("sh\necho s3://bucket/path", "not set up bucket"),
    ],
)
def test_wrong_block_fails(reader_of_text, block, error):
    with pytest.raises(AssertionError, match=error):
        reader_of_text(f"```{block}\n```\n").finish()


def test_marked_block_is_counted_instead_of_run(reader_of_text):
    reader = reader_of_text("<!-- not run: it fails -->\n```sh\nfalse\n```\n\n```sh\ntrue\n```\n")
    reader.finish()
    assert (reader.run_count, [block.why_not_run for block in reader.not_run]) == (1, ["it fails"])


def test_blocks_reach_nothing_outside_the_sandbox(reader_of_text):
    reader = reader_of_text("")
    assert reader.sh("ls /proc/sys/net/ipv4/conf").split() == ["all", "default", "lo"]
    assert reader.sh("echo 10.0.1.2") == "198.18.1.2\n"
    with (
        socket.create_server(("127.0.0.1", 0)) as outside,
        pytest.raises(BlockFailedError, match="Connection refused"),
    ):
        reader.sh(f"echo >/dev/tcp/127.0.0.1/{outside.getsockname()[1]}")
