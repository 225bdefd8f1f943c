"""The doctor names the version of a server that reports it only with its measurements."""

from dataclasses import replace

import msgspec
from tests.unit.daemon.evidences import evidence

from primacy.cluster.diagnostics import Usage
from primacy.daemon.doctor.versions import check_versions
from primacy.engines.activity import Activity


def test_version_of_sqlite_is_named():
    given = evidence()
    usage = Usage(at_s=0, version="1", activity=Activity(version="SQLite 3.55.0", connections=0))
    vitals = [msgspec.structs.replace(each, usage=usage) for each in given.vitals]
    [finding] = check_versions(replace(given, vitals=vitals))
    assert finding.message == "the servers run SQLite 3.55.0"
