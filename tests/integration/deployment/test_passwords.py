"""A deployment tries the user's password on the real server, and resets it only if asked."""

import asyncio

import pytest
from tests.integration.mysql.secure_clusters import secure_cluster

from primacy.deploy import tasks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_existing_user_keeps_its_password_until_it_is_reset(engine):
    with secure_cluster(engine, nodes=1) as cluster:
        login = {"config": str(cluster.config_path), "user": "shop"}

        def deploy(password, *, resets):
            asyncio.run(tasks.create_user(**login, primary="a", password=password, resets=resets))
            return asyncio.run(tasks.log_in(**login, node="a", password=password))

        assert deploy("first-secret", resets=False) == ""
        assert tasks.WRONG_PASSWORD.search(deploy("second %@/secret", resets=False))
        assert deploy("second %@/secret", resets=True) == ""
