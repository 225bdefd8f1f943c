"""The order in which hosts are tried, and the error when none is suitable."""

from primacy.driver.discovery import SILENCE, HostSelector
from primacy.model import Address


def test_host_error_is_reported_rather_than_later_timeout() -> None:
    router = Address("a", 3307)
    finder = HostSelector((router,))
    finder.failed(router, SILENCE)
    assert finder.why() == f"a:3307: {SILENCE}"
    finder.failed(router, "no database for 10.0 s")
    finder.failed(router, SILENCE)
    assert finder.why() == "a:3307: no database for 10.0 s"
