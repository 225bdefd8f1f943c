"""MinIO and Azurite on loopback. Each yields an archive's URL and a file of dummy credentials."""

import os
import subprocess
import time
from contextlib import contextmanager, suppress

from tests.integration.apps.support import fetch
from tests.ports import free_addresses
from tests.servers import program

SECRET = "ZHVtbXktc2VjcmV0"


@contextmanager
def running(command, environment, directory, prepare):
    with subprocess.Popen(
        command, env=os.environ | environment, cwd=directory, stdout=subprocess.DEVNULL
    ) as server:
        try:
            deadline = time.monotonic() + 120
            while True:
                with suppress(Exception):
                    prepare()
                    break
                assert server.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.2)
            yield
        finally:
            server.kill()


@contextmanager
def minio(directory):
    (address,) = free_addresses(1)
    (directory / "minio/backups").mkdir(parents=True)
    credentials = directory / "credentials"
    credentials.write_text(f"AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY={SECRET}\n")
    environment = {f"MINIO_{each}": "off" for each in ("UPDATE", "BROWSER", "CALLHOME_ENABLE")}
    environment |= {"MINIO_ROOT_USER": "test", "MINIO_ROOT_PASSWORD": SECRET}
    options = f"server --quiet --certs-dir certs --address {address} minio".split()

    def is_ready():
        status, _ = fetch(f"http://{address}/minio/health/cluster")
        assert status == 200

    with running([program("minio", "minio"), *options], environment, directory, is_ready):
        yield f"s3://backups/shop?endpoint=http://{address}", credentials


@contextmanager
def azurite(directory):
    from azure.storage.blob import ContainerClient

    (address,) = free_addresses(1)
    endpoint, credentials = f"http://{address}/test", directory / "credentials"
    credentials.write_text(f"AZURE_STORAGE_ACCOUNT_KEY={SECRET}\n")
    options = f"--blobHost {address.host} --blobPort {address.port} --inMemoryPersistence"
    options += " --silent --skipApiVersionCheck --disableTelemetry"

    def create_container():
        key = {"account_name": "test", "account_key": SECRET}
        with ContainerClient(endpoint, "backups", key, retry_total=0) as container:
            container.create_container()

    command = [program("azurite", "azurite-blob"), *options.split()]
    with running(command, {"AZURITE_ACCOUNTS": f"test:{SECRET}"}, directory, create_container):
        yield f"az://backups/shop?account_name=test&endpoint={endpoint}", credentials
