"""A server's text is readable whatever its bytes."""

import random

import pytest

from primacy.engines.mariadb.server_text import readable


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("`ä` char(1) DEFAULT 'ö'".encode(), "`ä` char(1) DEFAULT 'ö'"),
        (b"`it's` DEFAULT '\x89P' COMMENT 'a''b'", "`it's` DEFAULT  x'8950' COMMENT 'a''b'"),
        (b"_binary'\xff''\\\\\\0\\n\\''", "_binary x'ff275c000a27'"),
        (b"INSERT t VALUES ('\x89P", "INSERT t VALUES ('\\x89P"),
    ],
)
def test_binary_literals_keep_their_value(text, expected):
    assert readable(text) == expected


def test_any_bytes_give_text_that_can_be_stored_and_valid_text_is_unchanged():
    rng = random.Random(1)
    pieces = [b"'", b"`", b"\\", b"a", b"\x89", b"\xc3", b"\xa4", b"\n", b"\xed\xa0\x80"]
    for _ in range(2000):
        stored = readable(b"".join(rng.choices(pieces, k=rng.randrange(12)))).encode()
        assert readable(stored).encode() == stored
