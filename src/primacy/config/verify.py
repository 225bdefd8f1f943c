"""The `[verify]` section, which turns on comparisons of the copies in the background."""

from typing import Annotated

from pydantic import Field

from primacy.config.base import Section

MB_S_MIN = 0.1


class Verify(Section):
    """Comparisons of all copies in the background, like those of `primacy verify`."""

    every_s: Annotated[float, Field(ge=0, le=366 * 86_400)] = 86_400.0
    """Seconds from the start of one comparison to the start of the next, or 0 for none."""
    mb_s: Annotated[float, Field(ge=MB_S_MIN, le=100_000)] = 8.0
    """The most MiB per second that a comparison in the background reads on each node."""
