"""Folds text keys so that strings which a collation considers equal become identical.

Folding may also join strings that the collation tells apart. They then share a shard, which is
harmless. Unicode 3.2 data is used because it is the same in every Python release.
"""

import re
from functools import lru_cache
from typing import Literal
from unicodedata import ucd_3_2_0

from primacy.errors import Rejected

Folding = Literal["exact", "padded", "ascii", "general", "unicode"]

_SQLITE: dict[str, Folding] = {"": "exact", "binary": "exact", "rtrim": "padded", "nocase": "ascii"}
_MYSQL: dict[str, Folding] = {
    r".*_bin": "padded",
    r"(ascii|utf8(mb[34])?)_general(_nopad)?_ci": "general",
    r"utf8(mb[34])?_(unicode(_520)?(_nopad)?_ci|(0900|uca1400)(_nopad)?_a[is]_c[is])": "unicode",
}


def folding_of(engine: str, type_name: str, collation: str) -> Folding:
    """Choose the folding of a text column, or raise `Rejected` for an unknown collation."""
    name, found = collation.lower(), None
    if engine == "sqlite":
        found = _SQLITE.get(name)
    elif engine != "postgresql":
        found = next((f for pattern, f in _MYSQL.items() if re.fullmatch(pattern, name)), None)
    else:
        found = "unicode" if type_name == "citext" else "padded"
    if found is None:
        raise Rejected(
            f"a shard key cannot have the collation {collation}",
            hint="Use a binary collation, or a Unicode one that is not specific to a language.",
        )
    return found


def fold(text: str, folding: Folding) -> str:
    if folding == "exact":
        return text
    if folding == "ascii":
        return text.partition("\0")[0].encode().lower().decode()
    if folding == "padded":
        return text.rstrip(" ")
    if text.isascii() and text.isprintable():
        return text.lower().rstrip(" ")
    return "".join(_base(character, folding) for character in text).rstrip(" ")


@lru_cache(maxsize=8192)
def _base(character: str, folding: Folding) -> str:
    if character == "ß" and folding == "general":
        return "s"
    parts = ucd_3_2_0.normalize("NFKD", character).casefold()
    return "".join(each for each in parts if not ucd_3_2_0.combining(each))
