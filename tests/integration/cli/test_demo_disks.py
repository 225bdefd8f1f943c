"""The small disk of a demo, on a real kernel."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from primacy.clock import SystemClock
from primacy.local.disks import UNSHARE, SmallDisk, why_no_disk
from primacy.local.programs import tried

WHY_NOT = why_no_disk(supports_user_namespace=False)
WHY_NO_NAMESPACE = tried([*UNSHARE, "mount", "-t", "tmpfs", "tmpfs", "/mnt"]).stderr.strip()

pytestmark = [pytest.mark.integration, pytest.mark.servers]
can_mount = pytest.mark.skipif(
    WHY_NOT != "", reason=f"unavailable: no disk can be mounted: {WHY_NOT}"
)


@can_mount
def test_full_disk_rejects_writes_until_freed(tmp_path: Path) -> None:
    disk = SmallDisk(tmp_path, SystemClock())
    try:
        (tmp_path / "data").write_bytes(bytes(1 << 20))
        asyncio.run(disk.fill())
        with pytest.raises(OSError, match="No space left"):
            (tmp_path / "more").write_bytes(bytes(1 << 20))
        disk.free()
        (tmp_path / "more").write_bytes(bytes(1 << 20))
    finally:
        disk.close(is_kept=False)
    assert not os.path.ismount(tmp_path)


@pytest.mark.skipif(
    WHY_NO_NAMESPACE != "", reason=f"unavailable: nobody can mount here: {WHY_NO_NAMESPACE}"
)
def test_small_disk_is_private_to_its_mount_namespace(
    tmp_path: Path,
) -> None:
    script = f"""
import asyncio, pathlib
from primacy.local.disks import SmallDisk, why_no_disk
from primacy.clock import SystemClock
assert why_no_disk(supports_user_namespace=False) == ""
place = pathlib.Path({str(tmp_path)!r})
disk = SmallDisk(place, SystemClock())
(place / "data").write_bytes(bytes(1 << 20))
asyncio.run(disk.fill())
try:
    (place / "more").write_bytes(bytes(1 << 20))
except OSError as error:
    print(error.strerror)
"""
    room = [*UNSHARE, sys.executable, "-c", script]
    done = subprocess.run(room, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "No space left on device\n"), done.stderr
    assert list(tmp_path.iterdir()) == []


@can_mount
def test_open_file_does_not_prevent_unmount(tmp_path: Path) -> None:
    """The kernel can keep a killed server's files open for a moment."""
    disk = SmallDisk(tmp_path, SystemClock())
    with (tmp_path / "busy").open("wb"):
        disk.close(is_kept=False)
        assert not os.path.ismount(tmp_path)
        assert list(tmp_path.iterdir()) == []
