"""The spellings that MariaDB and MySQL accept for one server option.

Names are case-insensitive, `-` equals `_`, modifiers such as `loose_` and `skip_` may precede a
name, and MariaDB accepts any unambiguous prefix: `Loose-Sync-Bin` sets `sync_binlog`.
"""

import re
from collections.abc import Collection

_MODIFIERS = re.compile(r"^((loose|skip|disable|enable|maximum|autoset)_)+")
_SWITCH_VALUES = {
    **dict.fromkeys(("on", "1", "true", "yes"), True),
    **dict.fromkeys(("off", "0", "false", "no", "disabled"), False),
}


def normalised(name: str) -> str:
    """Return the name in lower case, with underscores."""
    return name.lower().replace("-", "_")


def bare(name: str) -> str:
    """Return the normalised name without its modifiers."""
    return _MODIFIERS.sub("", normalised(name))


def is_one_of(name: str, variables: Collection[str]) -> bool:
    """Return whether the server could read `name` as one of `variables`."""
    return any(bare(each).startswith(bare(name)) for each in variables)


def switch_value(value: object) -> bool | None:
    """Interpret an on/off value. Return None if it is neither."""
    return _SWITCH_VALUES.get(str(value).strip(" \t'\"").lower())
