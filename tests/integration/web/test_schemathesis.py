"""Valid and invalid requests generated from the OpenAPI document get documented responses."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from tests.integration.web.conftest import TOKEN, serving
from tests.integration.web.fake_cluster import cluster_that_obeys
from tests.integration.web.generated_requests import surprises

from primacy.coordination.api import Put, Txn
from primacy.runtime.features import LEVEL_KEY, NEWEST_LEVEL

pytestmark = pytest.mark.soak


def test_the_api_answers_as_its_document_says(tmp_path: Path) -> None:
    with serving(tmp_path, token=TOKEN) as served, cluster_that_obeys(served.store):
        level = Put(LEVEL_KEY, msgspec.msgpack.encode(NEWEST_LEVEL))
        asyncio.run(served.store.txn(Txn(then=(level,))))
        said = surprises(
            served.url,
            token=TOKEN,
            phases="examples,coverage,fuzzing",
            examples=10,
            folder=tmp_path,
        )
        assert not said, said
        assert "api-failed" not in served.names()
