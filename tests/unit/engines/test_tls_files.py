"""The copy of the certificates that a database server reads."""

import asyncio
from types import SimpleNamespace

import pytest

from primacy.engines.tls_files import ServerTlsFiles


async def test_a_lasting_failure_is_reported_once_and_again_after_a_success(tmp_path):
    certificate = tmp_path / "node.pem"
    source = SimpleNamespace(ca_file=certificate, cert_file=certificate, key_file=None)
    steps = [lambda: None, certificate.touch, certificate.unlink]
    events, counts = [], []

    async def sleep(_duration_s):
        counts.append(len(events))
        if not steps:
            raise asyncio.CancelledError
        steps.pop(0)()

    files = ServerTlsFiles(source, tmp_path, needs_node_key=True)
    with pytest.raises(asyncio.CancelledError):
        await files.keep_current(None, SimpleNamespace(sleep=sleep), events.append)
    assert counts == [1, 1, 1, 2]
