"""The driver's socket layer when it is interrupted."""

from collections.abc import Generator

import pytest

from primacy.driver.effects import Close, Effect, Receive, Steps
from primacy.driver.sockets import BlockingRunner


class Interrupted(Generator[Effect, bytes]):
    """Steps that a signal handler interrupts just before they resume."""

    gi_running, gi_suspended, gi_state = False, True, "GEN_SUSPENDED"

    def __init__(self) -> None:
        self.heard: list[object] = []

    def send(self, _told: bytes | None) -> Effect:
        raise KeyboardInterrupt

    def throw(self, *error: object) -> Effect:
        self.heard.append(error[0])
        return Close()


def test_interrupt_between_effects_reaches_steps() -> None:
    steps = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        BlockingRunner().run(steps)
    assert [type(each) for each in steps.heard] == [KeyboardInterrupt]


def look() -> Steps[str]:
    """Check the connection, as the core does before each request."""
    try:
        yield Receive(0.0)
    except TimeoutError:
        return "nothing has arrived"
    return "something has"


def test_signal_during_connection_check_propagates(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_runner: BlockingRunner, _within_s: float) -> bytes:
        raise TimeoutError("the job takes too long")

    monkeypatch.setattr(BlockingRunner, "_receive", interrupted)
    with pytest.raises(TimeoutError, match="the job takes too long"):
        BlockingRunner().run(look())
