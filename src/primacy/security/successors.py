"""Moves a node on to the next of the certificates that were issued to it in advance.

They are all in the node's certificate file, and have the same key. None is ever discarded, so a
clock that is wrong for a while does no lasting harm.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from primacy.security.authority import SUCCESSOR_LABEL, chain_pem, successors_pem
from primacy.security.bundles import write_file

CHANGE_BEFORE = timedelta(days=180)
"""A certificate gives way to a successor this long before it expires."""

_SUCCESSOR = re.compile(b"-----BEGIN %s[^-]*-----END %s" % (SUCCESSOR_LABEL, SUCCESSOR_LABEL))
"""A PEM block from `-----BEGIN PRIMACY SUCCESSOR-----` to its END line."""


def successors_in(content: bytes) -> list[x509.Certificate]:
    successors = []
    for block in _SUCCESSOR.findall(content):
        with suppress(ValueError):  # A damaged one must not hide the others.
            successors.append(
                x509.load_pem_x509_certificate(block.replace(SUCCESSOR_LABEL, b"CERTIFICATE-----"))
            )
    return successors


def advanced(content: bytes, now: datetime) -> bytes:
    """Return a certificate file's content with the right certificate for this time in use."""
    current = x509.load_pem_x509_certificate(content)
    if current.not_valid_before_utc <= now < current.not_valid_after_utc - CHANGE_BEFORE:
        return content
    begun = [
        each for each in (current, *successors_in(content)) if each.not_valid_before_utc <= now
    ]
    newest = max(begun, key=lambda each: each.not_valid_after_utc, default=current)
    # The two change places, so the current certificate is kept as a successor.
    content = content.replace(successors_pem([newest]), successors_pem([current]))
    return content.replace(chain_pem([current]), chain_pem([newest]))


def advance(cert_file: Path) -> None:
    """Update the file if that is due. If it fails, the check `tls` reports the coming expiry."""
    with suppress(OSError, ValueError):
        content = cert_file.read_bytes()
        if (updated := advanced(content, datetime.now(UTC))) != content:
            write_file(cert_file, updated)
