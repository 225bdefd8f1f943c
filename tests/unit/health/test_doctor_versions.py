"""What the doctor says about the versions of the servers."""

from dataclasses import replace

import msgspec
import pytest
from tests.integration.manual.blocks import ROOT
from tests.unit.operations.evidences import evidence, reports

from primacy.cluster.diagnostics import Usage
from primacy.config.engines import ENGINE_KEYS
from primacy.engines.activity import Activity
from primacy.health.doctor.versions import check_versions


def test_version_of_sqlite_is_named():
    given = evidence()
    usage = Usage(at_s=0, version="1", activity=Activity(version="SQLite 3.55.0", connections=0))
    vitals = [msgspec.structs.replace(each, usage=usage) for each in given.vitals]
    [finding] = check_versions(replace(given, vitals=vitals))
    assert finding.message == "the servers run SQLite 3.55.0"


@pytest.mark.parametrize(
    ("engine", "tested", "newer"),
    [
        ("postgresql", "18.11", "19.0"),
        ("postgresql", "15.18", "19"),
        ("mariadb", "11.8.20", "12.3.2"),
        ("mysql", "9.7.4", "26.7.0"),
    ],
)
def test_a_server_newer_than_the_tested_ones_gets_advice(engine, tested, newer):
    def warnings(version):
        nodes = {
            name: msgspec.structs.replace(each, version=version) for name, each in reports().items()
        }
        given = evidence({"cluster": {"engine": engine}}, nodes=nodes)
        return [each for each in check_versions(given) if each.remedy]

    assert warnings(tested) == []
    [advice] = warnings(newer)
    assert advice.message.endswith(f"but not with {newer}")
    assert not advice.is_problem


def test_the_readme_names_the_newest_tested_servers():
    [row] = [
        each for each in (ROOT / "README.md").read_text().splitlines() if "Tested server" in each
    ]
    named = [cell.split()[-1] for cell in row.split("|")[3:-1]]
    assert named == [ENGINE_KEYS[each].newest_tested for each in ("postgresql", "mysql", "mariadb")]
