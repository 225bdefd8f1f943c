"""Rotation of the server's log file."""

import pytest

from primacy.clock import SystemClock
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.server_log import is_about_data
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.model import Address
from primacy.runtime.log_rotation import rotate_logs


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr("primacy.runtime.log_rotation.LOG_BYTES_MAX", 100)
    peers = {"a": Address("127.0.0.1", 1)}
    settings = PostgresSettings(cluster="t", node="a", peers=peers, state_dir=tmp_path, secret=b"")
    made = Server(settings, SystemClock())
    made.layout.log.parent.mkdir(parents=True)
    made.layout.log.write_text("FATAL:  too many clients\n" * 10)
    return made


def test_error_after_a_rotation_is_reported(server):
    server.log.begin()
    rotate_logs(server.layout.root)
    server.layout.log.write_text("PANIC:  disk full\n")
    assert server.log.last_error() == "disk full"


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("stderr", "2026-01-01 00:00:00 UTC [7] FATAL:  invalid page"),
        (
            "csvlog",
            '2026-01-01 00:00:00 UTC,,,7,,6.1,1,,2026-01-01,,0,FATAL,XX001,"invalid page",,',
        ),
        ("jsonlog", '{"pid":7,"error_severity":"FATAL","state_code":"X","message":"invalid page"}'),
    ],
)
def test_errors_are_found_in_the_files_of_the_logging_collector(server, kind, line):
    server.log.begin()
    server.layout.pgdata.mkdir(parents=True)
    (server.layout.pgdata / "current_logfiles").write_text(f"{kind} today\n")
    (server.layout.pgdata / "today").write_text(f"{line}\n")
    assert server.log.last_error() == "invalid page"


@pytest.mark.parametrize(
    ("error", "is_cured"),
    [
        ("could not locate a valid checkpoint record", True),
        ("incorrect checksum in control file", True),
        ('could not open file "global/pg_filenode.map": No such file or directory', True),
        ('could not open directory "pg_twophase": No such file or directory', True),
        ("could not map anonymous shared memory: Cannot allocate memory", False),
        ('could not access file "absent": No such file or directory', False),
        ("could not create any TCP/IP sockets", False),
        ("could not load /var/lib/primacy/pg_hba.conf", False),
        ('could not write to file "pg_wal/xlogtemp.7": No space left on device', False),
        ("recovery aborted because of insufficient parameter settings", False),
    ],
)
def test_only_damaged_data_calls_for_a_copy(error, is_cured):
    assert is_about_data(error) == is_cured
