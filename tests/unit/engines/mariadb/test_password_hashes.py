"""Password hashes, against the results of crypt(3) and of MariaDB's PASSWORD()."""

from primacy.engines.mariadb.password_hashes import native_hash, sha256_crypt


def test_sha256_crypt():
    expected = "5B8vYYiY.CVt1RlTTf8KbXBH3hsxY/GNooZaBBGWEc5"
    assert sha256_crypt(b"Hello world!", b"saltstring") == expected


def test_native_hash():
    assert native_hash("mariadb") == "*54958E764CE10E50764C2EECBB71D01F08549980"
