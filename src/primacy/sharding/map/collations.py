"""Folds text keys so that strings which a collation considers equal become identical.

Folding may also join strings that the collation tells apart. They then share a shard, which is
harmless. Unicode 3.2 data is used because it is the same in every Python release.

The shard of a key follows from its bytes, so without this `WHERE name = 'ANN'` could miss the shard
that holds 'Ann'. The foldings are:

- `exact` changes nothing, and `padded` removes trailing spaces.
- `ascii` puts ASCII letters in lower case, as SQLite's NOCASE does.
- `unicode` removes trailing spaces, letter case and accents.
- `general` does the same, but takes ß for one s, as MySQL's general collations do.
"""

import re
from functools import lru_cache
from typing import Literal
from unicodedata import ucd_3_2_0

from primacy.errors import Rejected

Folding = Literal["exact", "padded", "ascii", "general", "unicode"]

_SQLITE: dict[str, Folding] = {"": "exact", "binary": "exact", "rtrim": "padded", "nocase": "ascii"}
_POSTGRESQL = re.compile(
    r"|default|C(\..*)?|POSIX|ucs_basic|unicode|pg_\w+|.*-x-icu|[a-z]{2,3}_[A-Z]{2}([.@].*)?"
)
"""The predefined collations, under which only identical strings are equal."""
_MYSQL: dict[str, Folding] = {
    r".*_bin": "padded",
    r"(ascii|utf8(mb[34])?)_general(_nopad)?_ci": "general",
    r"utf8(mb[34])?_(unicode(_520)?(_nopad)?_ci|(0900|uca1400)(_nopad)?_a[is]_c[is])": "unicode",
}

FOLDABLE = re.compile(
    "[ -~\u00a0\u00c0-\u013e\u0141-\u0148\u014a-\u017f\u01a0\u01a1\u01af\u01b0\u0218-\u021b"
    "\u0300-\u0333\u1ea0-\u1ef9\u2013\u2014\u2018\u2019"  # Latin, with accents and punctuation
    "\u0386\u0388-\u03ce\u0400-\u045f\u0490\u0491"  # Greek and Cyrillic
    "\u05d0-\u05ea\u0621-\u063a\u0641-\u064a"  # Hebrew and Arabic
    "\u3041-\u3096\u30a1-\u30f6\u30fc\u4e00-\u9fa5\uac00-\ud7a3]"  # Japanese, Chinese and Korean
)
"""The characters whose folding is tested against the case-insensitive collations of the servers."""

_KANA = dict(zip("ぁぃぅぇぉっゃゅょゎゕゖ", "あいうえおつやゆよわかけ", strict=True))
"""The small hiragana, each with its ordinary form."""
_VARIANTS = {
    ord("æ"): "ae",
    ord("œ"): "oe",
    **dict(zip(map(ord, "ðđħıłøґ"), "ddhilo\u0433", strict=True)),
    # Hebrew's final letters, each of which directly precedes its ordinary form.
    **{final: chr(final + 1) for final in (0x5DA, 0x5DD, 0x5DF, 0x5E3, 0x5E5)},
    # Hiragana, and the katakana 0x60 above them, become hiragana of ordinary size.
    **{n + shift: _KANA.get(chr(n), chr(n)) for n in range(0x3041, 0x3097) for shift in (0, 0x60)},
}
"""Letters that some collation equates with others, although Unicode does not decompose them."""


def folding_of(engine: str, type_name: str, collation: str) -> Folding:
    """Choose the folding of a text column, or raise `Rejected` for an unknown collation."""
    name = collation.lower()
    folding = None
    if engine == "sqlite":
        folding = _SQLITE.get(name)
    elif engine != "postgresql":
        folding = next((f for pattern, f in _MYSQL.items() if re.fullmatch(pattern, name)), None)
    elif _POSTGRESQL.fullmatch(collation):
        folding = "unicode" if type_name == "citext" else "padded"
    if folding is None:
        raise Rejected(
            f"a shard key cannot have the collation {collation}",
            hint="Use a binary collation, or a Unicode one that is not specific to a language.",
        )
    return folding


def fold(text: str, folding: Folding) -> str:
    if folding == "exact":
        return text
    if folding == "ascii":
        # NOCASE stops comparing at a NUL. `bytes.lower` changes only ASCII letters.
        return text.partition("\0")[0].encode().lower().decode()
    if folding == "padded":
        return text.rstrip(" ")
    if text.isascii() and text.isprintable():
        return text.lower().rstrip(" ")
    return "".join(_base(character, folding) for character in text).rstrip(" ")


@lru_cache(maxsize=8192)
def _base(character: str, folding: Folding) -> str:
    """Return a character in lower case and without its accents."""
    if not FOLDABLE.match(character):
        raise ValueError(f"the character U+{ord(character):04X} needs a binary collation")
    if character == "ß" and folding == "general":
        return "s"
    parts = ucd_3_2_0.normalize("NFKD", character).casefold().translate(_VARIANTS)
    return "".join(each for each in parts if not ucd_3_2_0.combining(each))
