"""The `[conflicts]` section, which applies to linked SQLite sites."""

from typing import Annotated

from pydantic import Field

from primacy.config.base import Section

Function = Annotated[str, Field(pattern=r"^.+:[A-Za-z_]\w*$", max_length=1000)]


class Conflicts(Section):
    """How changes from other sites are merged. Use the same values at all sites."""

    callbacks: Annotated[dict[str, Function], Field(max_length=100)] = {}
    """The functions that `callback` rules may name, as `FILE.py:FUNCTION` or `MODULE:FUNCTION`."""
    max_clock_skew_s: Annotated[float, Field(gt=0)] = 30.0
    """A link waits while the next change is more than this many seconds ahead of the clock."""
