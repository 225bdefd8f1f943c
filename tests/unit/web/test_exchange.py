"""Request bodies that never arrive."""

import asyncio

import pytest
from starlette.requests import Request
from starlette.types import Message

from primacy.web.exchange import Refused, whole_body


def test_whoever_leaves_in_the_middle_of_a_body_has_found_no_bug() -> None:
    async def receive() -> Message:
        return {"type": "http.disconnect"}

    with pytest.raises(Refused, match="disconnected"):
        asyncio.run(whole_body(Request({"type": "http"}, receive)))
