"""Three real MySQL servers, driven by the helpers of the MariaDB tests."""

import os

import pytest
from tests import servers
from tests.integration.mariadb.conftest import (
    STEADY,
    A,
    Trio,
    folder_for_all,
    make_template,
    patient_with_guards,
    run,
    template,  # noqa: F401 - a fixture.
)

from primacy.engines.mariadb.settings import Programs
from primacy.engines.mysql.settings import MySqlSettings

SMALL = {"innodb_redo_log_capacity": "8M", "performance_schema": "OFF", "replica_net_timeout": "60"}


def mysql_settings(**settings):
    folder = servers.directory(os.environ.get("PRIMACY_TEST_MYSQL", "mysql")) / "bin"
    programs = Programs(server=str(folder / "mysqld"), binlog=str(folder / "mysqlbinlog"))
    return MySqlSettings(programs=programs, unix_user="nobody", **settings)


@pytest.fixture(scope="session")
def mysql_template():
    with folder_for_all() as root:
        with patient_with_guards():
            run(make_template(Trio(root, root, further=SMALL, make_settings=mysql_settings)[A]))
        yield root / A / "data"


@pytest.fixture
def trio(mysql_template):
    with folder_for_all() as root, patient_with_guards():
        yield Trio(root, mysql_template, further=SMALL, make_settings=mysql_settings)


@pytest.fixture(params=["mariadb", "mysql"])
def nodes(request):
    if request.param == "mysql":
        yield request.getfixturevalue("trio")
        return
    with folder_for_all() as root, patient_with_guards():
        yield Trio(root, request.getfixturevalue("template"), further=STEADY)
