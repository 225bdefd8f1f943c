"""The modules that a release starts with `python -m` keep their paths.

After an upgrade in place, the units and the running processes of the previous release start the
new files under the old names. A program that moves leaves a stub there for one release.
"""

from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "src/primacy"

NAMED_BY_UNITS = {
    "primacy.cli.main",
    "primacy.engines.postgresql.shutdown",
    "primacy.local.unit_stop",
    "primacy.runtime.launcher",
}
STARTED_BY_PROCESSES = {
    "primacy",
    "primacy.daemon.backup.proof_process",
    "primacy.daemon.config_check.host",
    "primacy.daemon.doctor.start_check",
    "primacy.daemon.config_checker",
    "primacy.daemon.services",
    "primacy.daemon.start_check",
    "primacy.demo.writers",
    "primacy.deploy.tasks",
    "primacy.engines.guard",
    "primacy.engines.guardcommand",
    "primacy.engines.sqlite.server",
    "primacy.local.forwarder",
    "primacy.local.gateway",
    "primacy.local.relay",
    "primacy.operations.backup.proof_process",
    "primacy.sim.lab",
}
SENT_AS_SOURCE = {"primacy.deploy.remote"}


def test_the_listed_modules_and_no_others_are_programs():
    programs = {
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__main__")
        for path in PACKAGE.rglob("*.py")
        if '\nif __name__ == "__main__"' in path.read_text()
    }
    released = NAMED_BY_UNITS | STARTED_BY_PROCESSES | SENT_AS_SOURCE
    assert programs == released


def test_other_releases_find_the_version_and_the_feature_level():
    assert '\nRELEASE = "' in (PACKAGE / "runtime/release.py").read_text()
    assert "\nNEWEST_LEVEL = " in (PACKAGE / "runtime/features.py").read_text()
