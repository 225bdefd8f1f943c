"""Valid and invalid requests generated from the OpenAPI document get documented responses."""

import asyncio
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from tests.integration.web.conftest import TOKEN, serving
from tests.integration.web.fake_cluster import cluster_that_obeys

from primacy.coordination.api import Put, Txn
from primacy.runtime.features import LEVEL_KEY, NEWEST_LEVEL

pytestmark = pytest.mark.soak

SETTINGS = Path(__file__).with_name("schemathesis.toml")
COMMAND = "from schemathesis.cli import schemathesis; schemathesis()"


def surprises(url: str, *, token: str, phases: str, examples: int, folder: Path) -> str:
    """Return all failures that schemathesis finds, or an empty string. Its state is in `folder`."""
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            COMMAND,
            f"--config-file={SETTINGS}",
            "run",
            f"{url}/openapi.json",
            "--checks=all",
            f"--phases={phases}",
            f"--max-examples={examples}",
            f"--header=Authorization: Bearer {token}",
            "--continue-on-failure",
            "--seed=1",
            "--no-color",
        ],
        capture_output=True,
        text=True,
        timeout=240,
        cwd=folder,
        check=False,
    )
    return "" if done.returncode == 0 else done.stdout + done.stderr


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
