"""Takes snapshots of the nodes' disks, and rolls a cluster forward from them."""

import subprocess

from tests.integration.backup.clusters import command, run, status
from tests.polling import until


def stop(cluster):
    cluster.wait_until_archived()
    for node in cluster.config.members:
        cluster.kill(node)


def copy(sources, folder):
    folder.mkdir(exist_ok=True)
    for source in sources:
        subprocess.run(["rm", "-rf", folder / source.name], check=True)
        subprocess.run(["cp", "-a", source, folder], check=True)


def roll_forward(cluster):
    until(lambda: "newer than all nodes" in str(status(cluster).get("problems")), within_s=400)
    answer = status(cluster)
    assert "newer than all nodes" in answer["problems"][0]
    assert "Check the speed" not in str(answer)

    def is_accepted():
        argv = command(cluster, "restore", "--in-place", "--dry-run")
        done = subprocess.run(argv, capture_output=True, text=True)
        assert not done.returncode or "may still be writing" in done.stderr, done.stderr
        return not done.returncode

    until(is_accepted, within_s=200)
    assert "nothing was changed" in run(cluster, "restore", "--in-place", code=2)
    done = run(cluster, "restore", "--in-place", "--yes")
    assert done["is_forward"]
    assert done["new_backup"]
