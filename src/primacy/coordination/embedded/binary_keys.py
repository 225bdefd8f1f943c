"""Converts between the binary keys of the etcd API and the store's text keys.

A UTF-8 key is the same in both. A byte that is not UTF-8 is stored as a private-use character.
"""

_ESCAPES = {0xDC00 + byte: 0x10FE00 + byte for byte in range(128, 256)}
"""From the surrogate that Python decodes an invalid byte to, to its private-use character."""
_ENCODING = _ESCAPES | {
    code: "".join(chr(0x10FE00 + byte) for byte in chr(code).encode()) for code in _ESCAPES.values()
}
"""A key that really contains such a character has its bytes escaped, so that no two collide."""
_DECODING = {code: surrogate for surrogate, code in _ESCAPES.items()}
_ESCAPE_START = b"\xf4\x8f"
"""In UTF-8, each of these private-use characters begins with these bytes."""


def to_text(key: bytes) -> str:
    return key.decode(errors="surrogateescape").translate(_ENCODING)


def to_bytes(key: str) -> bytes:
    if _ESCAPE_START not in (plain := key.encode()):  # This is much faster than `translate`.
        return plain
    return key.translate(_DECODING).encode(errors="surrogateescape")
