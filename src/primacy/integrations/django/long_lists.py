"""Keeps queries with long IN lists within the server's limit on parameters.

Django does not split such lists, and the SQLite of many distributions accepts far longer ones.
"""

import json
import re
from collections.abc import Sequence
from typing import Any

from primacy.driver.parameters import value_of

PARAMETERS_MAX = 32_766

_PART = re.compile(r"%%|%s|\bIN \((?:%s, ){99,}+%s\)")
"""An escaped percent sign, a placeholder, or an IN list of at least 100 placeholders."""


def packed(sql: str, parameters: Sequence[Any]) -> tuple[str, list[Any]]:
    """Pass each long list of integers and text as one JSON parameter."""
    new_parameters: list[Any] = []
    # The index of the first parameter that no match has used yet.
    start = 0

    def replace(match: re.Match[str]) -> str:
        nonlocal start
        matched_parameters = parameters[start : start + match[0].count("%s")]
        start += len(matched_parameters)
        if match[0].startswith("IN"):
            values = [value_of(each, "in a list") for each in matched_parameters]
            if not any(isinstance(each, bytes | float) for each in values):
                new_parameters.append(json.dumps(values, ensure_ascii=False, separators=(",", ":")))
                # The plus sign removes the column's affinity, so values compare as in a list.
                return "IN (SELECT +value FROM json_each(%s))"
        new_parameters.extend(matched_parameters)
        return match[0]

    return _PART.sub(replace, sql), [*new_parameters, *parameters[start:]]
