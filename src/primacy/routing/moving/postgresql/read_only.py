"""Keeps the transactions of a read-only port's session read-only. No I/O.

Such a session does not pass the reply gate, so it must not write when it is on the primary. Some
drivers begin every transaction with READ WRITE, which overrides the session's default.
"""

import re

from primacy.routing.moving.postgresql.skeleton import syntax
from primacy.sqlwire import lexer

_MAY_ASK = re.compile(rb"read\s*(?:write|/\*|--)", re.IGNORECASE)
_CONTROL = re.compile(rb"(?:^|;)\s*(?:begin|start|set)\b[^;]*")
_READ_WRITE = re.compile(rb"\bread\s+(write)\b")


def without_read_write(body: bytes, *, is_parse: bool, has_escapes: bool) -> bytes:
    """Change READ WRITE to READ ONLY in a Query or Parse message, whose length stays the same."""
    if not _MAY_ASK.search(body):
        return body
    start = body.find(b"\0") + 1 if is_parse else 0
    text = body[start:].partition(b"\0")[0]
    code, changed = bytearray(text.lower()), bytearray(body)
    for token in lexer.enclosed_tokens(text.decode("latin-1"), syntax(has_escapes=has_escapes)):
        code[token.start : token.end] = b" " * (token.end - token.start)
    for statement in _CONTROL.finditer(code):
        for mode in _READ_WRITE.finditer(code, *statement.span()):
            changed[start + mode.start(1) : start + mode.end(1)] = b"ONLY "
    return bytes(changed)
