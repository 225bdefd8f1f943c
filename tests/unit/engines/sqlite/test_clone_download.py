"""Writing a downloaded copy to disk."""

import os
from contextlib import closing

from primacy.engines.sqlite.clone_download import Download
from primacy.engines.sqlite.clone_messages import Offer
from primacy.replication.log.record import ORIGIN_POINT


def test_short_writes_leave_no_holes(tmp_path, monkeypatch):
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:2], offset))
    with closing(Download(tmp_path / "copy", "a")) as download:
        download.begin(None)
        download.offer = Offer(point=ORIGIN_POINT, gtids="", size_bytes=10, offset=0)
        download.write(b"01234")
        download.write(b"56789")
    assert (tmp_path / "copy").read_bytes() == b"0123456789"
