"""Invalid requests are rejected before they are sent."""

import pytest

from primacy.coordination.api import Range
from primacy.coordination.embedded.protocol import Request, payload_of
from primacy.coordination.embedded.requests import Read
from primacy.errors import Rejected


def test_a_key_that_is_not_utf8_is_refused_with_its_name() -> None:
    with pytest.raises(Rejected, match=r"'caf\\udce9' is not valid UTF-8"):
        payload_of(Request(1, Read(Range("caf\udce9"))))
