"""Encode a router's refusal as a MySQL ERR_Packet.

It replaces the server's greeting, as when a server has too many connections, so every driver shows
its text.
"""

from primacy.routing.refusals import Refusal

MESSAGE_BYTES_MAX = 480
"""Servers truncate messages at 512 bytes, and some drivers keep no more than that."""


_CODES = {
    Refusal.NO_DATABASE: (1053, b"08S01"),  # ER_SERVER_SHUTDOWN. Never sent for a statement.
    Refusal.TOO_MANY: (1040, b"08004"),  # ER_CON_COUNT_ERROR
}
"""The error code and SQLSTATE. Both are connection errors (class 08), which pools retry."""


def error_packet(refusal: Refusal, message: str) -> bytes:
    code, sql_state = _CODES[refusal]
    text = message.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore").encode()
    payload = b"\xff" + code.to_bytes(2, "little") + b"#" + sql_state + text
    return len(payload).to_bytes(3, "little") + b"\x00" + payload
