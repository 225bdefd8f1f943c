"""Fixtures for a bucket on MinIO, behind a proxy that can add faults."""

import itertools

import pytest
from tests.integration.backup.faulty_proxy import proxied
from tests.integration.backup.object_stores import minio

from primacy.config.backup import Backup
from primacy.operations.backup.access import storage_of

_PREFIXES = itertools.count()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with minio(tmp_path_factory.mktemp("minio")) as found:
        yield found


@pytest.fixture
def bucket(server, tmp_path):
    """The proxy, with the URL, credentials and storage of a new prefix behind it."""
    with proxied(server[0].replace("shop", f"shop{next(_PREFIXES)}")) as (proxy, url):
        proxy.url, proxy.credentials = url, str(server[1])
        proxy.storage = storage_of(Backup(url=url, credentials_file=proxy.credentials), tmp_path)
        yield proxy
