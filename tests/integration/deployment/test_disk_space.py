"""The remedy for a disk that is nearly full, followed on a host whose disk can be resized."""

import json

import pytest
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def test_enlarging_the_disk_removes_the_finding(network):
    host = network.host("a", 1)
    host.boot("sleep", "infinity")
    host.sh("""
        mount -t tmpfs -o size=500M tmpfs /var/lib/primacy
        primacy up --nodes 1 --dir /var/lib/primacy/local >up.log 2>&1
    """)

    def remedies():
        status = host.sh("primacy status --json --config /var/lib/primacy/local/primacy.toml || :")
        return [f["remedy"] for f in json.loads(status)["findings"] if f["name"] == "disk-space"]

    assert until(remedies)[0].startswith("Enlarge the disk.")
    host.sh("mount -o remount,size=4G /var/lib/primacy")
    until(lambda: not remedies())
