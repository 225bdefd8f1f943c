"""The power cuts on which other tests rely really drop data."""

from pathlib import Path

import pytest
from tests.loops import why_no_loop
from tests.power import Disk, cut_power

from primacy.runtime.files import replace_file

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.mark.parametrize("keeps_journal", [False, True])
def test_power_cut_drops_only_unsynced_data(tmp_path: Path, *, keeps_journal: bool) -> None:
    if reason := why_no_loop():
        pytest.skip(f"unavailable: {reason}")
    with Disk(tmp_path / "image", tmp_path / "disk") as disk:
        replace_file(disk.place / "file", [b"synced"])
        with (disk.place / "file").open("ab") as file:
            file.write(b" and unsynced" * 1000)

        cut_power([disk], keeps_journal=keeps_journal)

        assert (disk.place / "file").read_bytes().rstrip(b"\0") == b"synced"
