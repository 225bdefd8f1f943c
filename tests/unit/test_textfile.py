"""Text files in the encodings and line endings that editors produce."""

import random
from pathlib import Path

import pytest

from primacy.errors import NotFound, Rejected
from primacy.textfile import decode_text, read_first_line, read_text, stray_space_hint


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_marked_encodings_are_decoded(encoding, newline):
    raw = f"\ufeffcafé{newline}b".encode(encoding)
    assert decode_text(raw, "f") == "café\nb"
    assert decode_text(raw, "f", keep_newlines=True) == f"café{newline}b"


@pytest.mark.parametrize(
    ("raw", "cause"),
    [
        ("a\ncafé".encode("latin-1"), r"not valid UTF-8 \(line 2\)"),
        ("abc".encode("utf-16-le"), "UTF-16 with no byte order mark"),
        ("abc".encode("utf-32"), "NUL byte"),
        ("abc".encode("utf-16")[:-1], "not valid UTF-16"),
    ],
)
def test_other_encodings_are_refused_with_the_cause(raw, cause):
    with pytest.raises(Rejected, match=f"{cause}.*Save it as UTF-8"):
        decode_text(raw, "f")


def test_random_bytes_are_decoded_exactly_or_refused():
    rng = random.Random(1)
    for _ in range(2000):
        raw = b"a" + rng.randbytes(rng.randrange(4))
        try:
            text = decode_text(raw, "f", keep_newlines=True)
        except Rejected:
            assert b"\0" in raw or not raw.isascii()
        else:
            assert text.encode() == raw


def test_unreadable_and_endless_files_are_refused(tmp_path):
    with pytest.raises(NotFound, match="No such file"):
        read_text(tmp_path / "missing")
    with pytest.raises(Rejected, match="Is a directory"):
        read_text(tmp_path)
    with pytest.raises(Rejected, match="limit of 10 bytes"):
        read_text(Path("/dev/zero"), bytes_max=10)


def test_password_keeps_its_spaces_and_gets_a_hint(tmp_path):
    (tmp_path / "p").write_text("secret \r\n\r\n", encoding="utf-16")
    assert read_first_line(tmp_path / "p") == "secret "
    assert "space" in stray_space_hint("secret ")
    assert stray_space_hint("two words") == ""
