"""Unpacking gives the same files as the real tools, wherever it is interrupted."""

import io
import itertools
import random
import struct
import subprocess
import tarfile
import zlib
from contextlib import suppress
from unittest.mock import Mock

import pytest
from tests.servers import program

from primacy.engines.mariadb.backup.mbstream import unpack_mbstream
from primacy.engines.unpacking import BaseReader, Mark, unpack_tar
from primacy.errors import Corrupt


def files_in(root):
    return {str(p.relative_to(root)): p.is_file() and p.read_bytes() for p in root.rglob("*")}


def unpack_with_interruptions(unpack, data, output, rng):
    """Each attempt continues from one of the marks since the last `forget`. Return the count."""
    cuts = [0, *sorted(rng.sample(range(1, len(data)), 40)), len(data)]
    parts, marks = [data[a:b] for a, b in itertools.pairwise(cuts)], [Mark()]

    def forget():
        marks[:] = [Mark()]

    def some_parts(first):
        for part in parts[first:]:
            if attempts < 30 and rng.random() < 0.2:
                raise KeyboardInterrupt
            yield [piece for piece in (part[:100], part[100:]) if piece]

    attempts = -1
    while True:
        attempts += 1
        start = rng.choice(marks[-3:])
        if start == Mark():
            subprocess.run(["rm", "-rf", output], check=True)
        del marks[marks.index(start) + 1 :]
        with suppress(KeyboardInterrupt):
            journal = Mock(reached=marks.append, forget=forget)
            unpack(BaseReader(some_parts, len(data), start, journal), output)
            return attempts


@pytest.mark.parametrize("seed", range(6))
def test_tar(tmp_path, seed):
    rng, source = random.Random(seed), tmp_path / "source"
    (source / "empty").mkdir(parents=True)
    for name, size in {"none": 0, "block": 512, "long" * 40: 700, "large": 30_000}.items():
        (source / name).write_bytes(rng.randbytes(size))
    with (source / "sparse").open("wb") as file:
        for offset in range(0, 1 << 20, 1 << 17):
            file.seek(offset)
            file.write(rng.randbytes(100))
        file.truncate(2 << 20)
    data = subprocess.check_output(["tar", "--create", "--sparse", "-C", source, "."])
    assert unpack_with_interruptions(unpack_tar, data, tmp_path / "out", rng)
    assert files_in(tmp_path / "out") == files_in(source)


def chunk(kind, name, body=b"", flags=0):
    return b"XBSTCK01" + struct.pack("<BcI", flags, kind, len(name)) + name + body


def payload(name, offset, data, flags=0):
    return chunk(b"P", name, struct.pack("<QQI", len(data), offset, zlib.crc32(data)) + data, flags)


@pytest.mark.servers
@pytest.mark.parametrize("seed", range(4))
def test_mbstream(tmp_path, seed):
    rng = random.Random(seed)
    chunks = [payload(n, at, rng.randbytes(900)) for at in (0, 900) for n in (b"db/a", b"b", b"c")]
    chunks += [chunk(b"S", b"b", struct.pack("<Q", 10)), payload(b"b", 10, b"again")]
    chunks += [chunk(b"E", name) for name in (b"db/a", b"b", b"c", b"empty")]
    chunks += [chunk(b"R", b"db/a", struct.pack("<I", 4) + b"db/d"), chunk(b"D", b"c")]
    chunks += [payload(b"db/a", 0, rng.randbytes(3000)), chunk(b"E", b"db/a")]
    data, expected = b"".join(chunks), tmp_path / "expected"
    expected.mkdir()
    subprocess.run([program("mariadb", "mbstream"), "-x"], input=data, cwd=expected, check=True)
    assert unpack_with_interruptions(unpack_mbstream, data, tmp_path / "out", rng)
    assert files_in(tmp_path / "out") == files_in(expected)


def tar_of(name, kind=tarfile.REGTYPE):
    member, out = tarfile.TarInfo(name), io.BytesIO()
    member.type = kind
    with tarfile.open(fileobj=out, mode="w") as tar:
        tar.addfile(member)
    return out.getvalue()


@pytest.mark.parametrize(
    ("unpack", "data"),
    [
        (unpack_tar, tar_of("../outside")),
        (unpack_tar, tar_of("link", tarfile.SYMTYPE)),
        (unpack_mbstream, chunk(b"E", b"../outside")),
        (unpack_mbstream, chunk(b"?", b"name")),
        (unpack_mbstream, payload(b"name", 0, b"data")[:-1]),
    ],
    ids=range(5),
)
def test_what_is_not_understood_is_refused(tmp_path, unpack, data):
    with pytest.raises(Corrupt):
        unpack(BaseReader(lambda _: iter([[data]]), len(data), Mark(), Mock()), tmp_path / "out")
    assert not (tmp_path / "outside").exists()
