"""The units' back-off under a real systemd, with a program that cannot be started."""

import pytest
from tests.integration.cli.systemd_sandbox import systemd_world
from tests.polling import until

from primacy.daemon.systemd.units import BACK_OFF

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

UNIT = f"""
[Unit]
StartLimitIntervalSec=0
[Service]
Type=exec
ExecStart=/run/program infinity
Restart=always
RestartSec=100ms
{BACK_OFF}
"""


def test_delay_grows_until_an_operator_restarts_the_unit(tmp_path):
    with systemd_world(tmp_path / "world") as world:
        (tmp_path / "world/etc/node.service").write_text(UNIT)
        world.systemctl("daemon-reload")
        world.systemctl("start", "--no-block", "node")
        until(lambda: world.run("pgrep", "-fx", "sleep 16").returncode == 0, "a long delay")
        assert world.run("systemctl", "show", "--value", "-pNRestarts", "node").stdout == "7\n"

        world.run("cp", "/bin/sleep", "/run/program")
        world.systemctl("restart", "node")
        assert world.run("cat", "/run/node.service.starts").stdout.split()[0] == "1"
        world.systemctl("stop", "node")
        assert world.run("test", "-e", "/run/node.service.starts").returncode == 1
