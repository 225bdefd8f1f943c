"""Waits for a condition in blocking tests."""

import time


def until(condition, within_s=90):
    deadline = time.monotonic() + within_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition} was not met in {within_s} s"
        time.sleep(0.05)
    return result
