"""The forms in which MariaDB and MySQL store a password.

Accounts are created from these hashes, because a server applies its password policy only to plain
text. They are also equal on all nodes, so loading a dump of one node changes nothing on another.
"""

import hashlib
from functools import cache

_ROUNDS = 5000
_DIGITS = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def native_hash(password: str) -> str:
    """Return the hash of `mysql_native_password`."""
    once = hashlib.sha1(password.encode()).digest()
    return "*" + hashlib.sha1(once).hexdigest().upper()


@cache
def caching_sha2_hash(password: str) -> str:
    """Return the hash of `caching_sha2_password`.

    The salt is derived from the password, which is random, so that all nodes get the same hash.
    """
    salt = hashlib.sha256(b"salt:" + password.encode()).hexdigest()[:20]
    return f"$A${_ROUNDS // 1000:03}${salt}{sha256_crypt(password.encode(), salt.encode())}"


def sha256_crypt(key: bytes, salt: bytes) -> str:
    """Drepper's SHA-crypt. Libraries cut the salt to 16 bytes, but MySQL's has 20."""
    alternate = _sha256(key + salt + key)
    bits = (alternate if bit == "1" else key for bit in reversed(f"{len(key):b}"))
    digest = _sha256(key + salt + _repeated(alternate, len(key)) + b"".join(bits))
    salt = _repeated(_sha256(salt * (16 + digest[0])), len(salt))
    key = _repeated(_sha256(key * len(key)), len(key))
    for turn in range(_ROUNDS):
        middle = (salt if turn % 3 else b"") + (key if turn % 7 else b"")
        digest = _sha256(key + middle + digest if turn % 2 else digest + middle + key)
    # The digest is written in Base64, in groups of three bytes in the algorithm's own order.
    groups = [([digest[(21 * at + 10 * each) % 30] for each in range(3)], 4) for at in range(10)]
    return "".join(
        _DIGITS[int.from_bytes(group) >> 6 * place & 63]
        for group, places in (*groups, ([digest[31], digest[30]], 3))
        for place in range(places)
    )


def _sha256(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def _repeated(digest: bytes, size: int) -> bytes:
    return (digest * (size // len(digest) + 1))[:size]
