"""A server's bytes become text that any record can hold, and can be sent back unchanged."""

import random

from primacy.engines.postgresql.text import decoded, encoded

PIECES = [b"a", b"E9", b"\xe9", b"\\", b"\xf0\x9f", b"\xed\xb2\x80", *map(str.encode, "é\ufffd")]


def test_utf8_is_unchanged_and_other_bytes_are_shown_in_hexadecimal():
    assert decoded("größe \ufffd".encode()) == "größe \ufffd"
    assert decoded(b"caf\xe9") == "caf\ufffdE9"


def test_any_bytes_come_back_from_their_text():
    rng = random.Random(1)
    for _ in range(3000):
        data = b"".join(rng.choices(PIECES, k=rng.randrange(8)))
        assert encoded(decoded(data).encode().decode()) == data
