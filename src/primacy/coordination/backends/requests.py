"""Request limits and status replies that all external stores have in common."""

from primacy.coordination.api import Range, StoreStatus
from primacy.coordination.embedded.commands import Body, problem_with, problem_with_range
from primacy.coordination.embedded.failures import raised_by
from primacy.errors import Rejected
from primacy.model import NodeId, Revision


def check_request(body: Body | Range) -> None:
    """Raise `Rejected` for a request that the embedded store would refuse."""
    try:
        problem = problem_with_range(body) if isinstance(body, Range) else problem_with(body)
    except UnicodeEncodeError as error:
        raise Rejected("a key is not valid UTF-8", hint="Keys are text.") from error
    if problem is not None:
        raise raised_by(problem)


def external_status(service: str, revision: int, *, term: int = 1) -> StoreStatus:
    """Describe a service that has just answered a quorum read as a store with one member."""
    return StoreStatus(
        node=NodeId(service),
        leader=NodeId(service),
        term=term,
        commit_index=revision,
        applied_index=revision,
        revision=Revision(revision),
    )
