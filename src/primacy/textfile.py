"""Read the text files that users write: configuration, passwords, tokens and SQL scripts.

UTF-8 is accepted with or without a byte order mark, and UTF-16 with one. Other
encodings are never guessed. Every failure is a `Rejected` error that names the file and the cause
without quoting the content, which may be secret.
"""

from pathlib import Path
from typing import IO

import webencodings

from primacy.errors import NotFound, Rejected

TEXT_BYTES_MAX = 1 << 20
LINE_BYTES_MAX = 1 << 16
_SAVE_AS_UTF8 = "Save it as UTF-8."


def decode_text(raw: bytes, name: str, *, keep_newlines: bool = False) -> str:
    """Decode the content of the file called `name`, without its byte order mark.

    CRLF and CR become LF unless `keep_newlines` is set, which SQL needs for its string literals.
    """
    try:
        text: str = webencodings.decode(raw, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line = _last_line_number(error.object[: error.start].decode(error.encoding))
        what = f"{name} is not valid {error.encoding.upper()} (line {line})"
        raise Rejected(what, hint=_SAVE_AS_UTF8) from None
    if "\0" in text:
        line = _last_line_number(text[: text.index("\0")])
        raise Rejected(
            f"{name} has a NUL byte (line {line}): it is binary, or UTF-16 with no byte order mark",
            hint=_SAVE_AS_UTF8,
        )
    return text if keep_newlines else _with_line_feeds(text)


def read_stream(
    stream: IO[bytes], name: str, *, bytes_max: int = TEXT_BYTES_MAX, keep_newlines: bool = False
) -> str:
    """Read and decode a buffered binary stream, such as `sys.stdin.buffer`."""
    raw = stream.read(bytes_max + 1)
    if len(raw) > bytes_max:
        raise Rejected(
            f"{name} is larger than the limit of {bytes_max} bytes",
            hint="Check that it is the right file.",
        )
    return decode_text(raw, name, keep_newlines=keep_newlines)


def read_text(path: Path, *, bytes_max: int = TEXT_BYTES_MAX, keep_newlines: bool = False) -> str:
    """Read and decode a file. Raises `NotFound` if it is missing, otherwise `Rejected`."""
    try:
        with path.open("rb") as file:
            return read_stream(file, str(path), bytes_max=bytes_max, keep_newlines=keep_newlines)
    except OSError as error:
        kind = NotFound if isinstance(error, FileNotFoundError) else Rejected
        raise kind(
            f"cannot read {path}: {error.strerror}", hint="Check the path and its permissions."
        ) from error
    except ValueError as error:
        raise Rejected(f"cannot read {str(path)!r}: {error}", hint="Check the path.") from error


def read_first_line(path: Path) -> str:
    """Read a password file. Spaces are kept, because a password may begin or end with one."""
    return read_text(path, bytes_max=LINE_BYTES_MAX).partition("\n")[0]


def stray_space_hint(password: str) -> str:
    """Return a sentence to add to a failed login's hint, or "" if there is nothing to add."""
    if password == password.strip():
        return ""
    return "The password begins or ends with a space, which counts as part of it."


def _with_line_feeds(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _last_line_number(text: str) -> int:
    return _with_line_feeds(text).count("\n") + 1
