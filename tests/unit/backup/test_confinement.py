"""A program that works on archived data stays inside its directory."""

import os
import pwd
import socket
import struct
import sys

import pytest

from primacy.engines.lending import lent, proof_owner
from primacy.engines.postgresql.backup import tablespaces
from primacy.engines.postgresql.backup.records import PAGE_BYTES, WalRange
from primacy.engines.programs import Sandbox, run_blocking
from primacy.errors import Unavailable
from primacy.runtime.confinement import TCP_VERSION, landlock_version


@pytest.mark.skipif(
    landlock_version() < TCP_VERSION, reason="unavailable: the kernel lacks Landlock"
)
def test_program_writes_only_inside_and_cannot_connect(tmp_path):
    (inside := tmp_path / "inside").mkdir()
    (live := tmp_path / "live").write_text("rows")

    def run(code):
        run_blocking([sys.executable, "-ISc", code], inside, sandbox=Sandbox())

    run("import os; os.mkdir('a'); open('a/x', 'w').write('x'); os.rename('a/x', 'y')")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for code in (
            "open('../live', 'w')",
            "import os; os.symlink('../live', 'link'); open('link', 'a')",
            "import os; os.remove('../live')",
            f"import socket; socket.socket().connect({listener.getsockname()})",
        ):
            with pytest.raises(Unavailable, match="PermissionError"):
                run(code)
    assert live.read_text() == "rows"


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
def test_a_proof_runs_neither_as_the_live_servers_user_nor_as_root(tmp_path):
    first = proof_owner(None, needs_account=True)
    second = proof_owner(pwd.getpwuid(first.uid)[2:4], needs_account=True)
    assert len({0, first.uid, second.uid}) == 3
    assert not {0, 1, 65534} & {*proof_owner(None), first.gid, second.gid}
    (closed := tmp_path / "closed").mkdir(mode=0o700)
    with pytest.raises(Unavailable, match="cannot reach"), lent(second, "/bin/sh", closed / "data"):
        pass


def record(manager, main):
    body = b"\xff" + bytes([len(main)]) + main
    header = struct.pack("=II8xBB2x", 24 + len(body), 7, 0, manager)
    whole = header + struct.pack("=I", tablespaces.crc32c(body + header)) + body
    return whole + bytes(-len(whole) % 8)


def test_checksum_is_crc32c():
    assert tablespaces.crc32c(b"123456789") == 0xE3069283


@pytest.mark.parametrize("before_end", range(0, 64, 8))
def test_tablespace_is_redirected_wherever_a_page_splits_its_record(before_end):
    room = PAGE_BYTES - 24
    filler = struct.pack("=II8xBB6x", room - before_end, 0, 0, 21).ljust(room - before_end, b"\0")
    creation = record(5, struct.pack("=I", 16400) + b"/srv/live\0")
    stream = filler + creation + record(21, b"\x05\0\0abcd\xffxabcd/srv/data")
    continued = max(0, struct.unpack_from("=I", creation)[0] - before_end) * bool(before_end)
    pages = [(0, stream[:room]), (continued, stream[room:])]
    data = bytearray(b"".join(struct.pack("=HHIQI4x", 1, 0, 1, 0, n) + rest for n, rest in pages))
    wal = WalRange(PAGE_BYTES, bytes(data), 1 << 24)
    for lsn, value in tablespaces.redirections(wal, wal.end):
        data[lsn - PAGE_BYTES] = value
    redirected = record(5, struct.pack("=I", 16400) + b"\0srv/live\0")
    assert data[24:PAGE_BYTES] + data[PAGE_BYTES + 24 :] == stream.replace(creation, redirected)
