"""Constructors for the results of a check. `checks.py` adds the check's name."""

from typing import TypedDict, Unpack

from primacy.model import Finding, NodeId

HOUR_S = 3600
DAY_S = 86_400


class Details(TypedDict, total=False):
    """The optional fields of a `Finding`."""

    is_problem: bool
    """Whether it is a present fault, which makes `primacy status` fail, rather than a risk."""
    code: str
    node: NodeId | None
    item: str
    """Tells findings with the same code and node apart, such as the name of a process."""


def ok(message: str) -> Finding:
    return Finding("", "ok", message)


def unknown(message: str) -> Finding:
    return Finding("", "unknown", message)


def warning(message: str, remedy: str, **details: Unpack[Details]) -> Finding:
    return Finding("", "warning", message, remedy, **details)


def critical(message: str, remedy: str, **details: Unpack[Details]) -> Finding:
    return Finding("", "critical", message, remedy, **details)


NO_STORE = unknown("the store cannot be read")
