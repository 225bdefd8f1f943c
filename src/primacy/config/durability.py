"""The `[durability]` section."""

from typing import Annotated, Literal

from pydantic import Field

from primacy.cluster.policy import AcksWord
from primacy.config.base import Seconds, Section
from primacy.replication.pull.acks import AckOn

WAIT_S = 3.0
UNASKED = (
    "durability.acks is 0, so a failover would lose confirmed writes. That value may be left from"
    " the time when the cluster had a single node"
)


class Durability(Section):
    """When a write is acknowledged to the client, and the recovery objectives."""

    acks: Annotated[int, Field(ge=0)] | AcksWord = 1
    """Replicas that must have a write before it is acknowledged: a number, `quorum` (half of the
    data nodes, rounded down) or `all`. The default is 0 while there is no replica that could
    acknowledge. With replicas, 0 has to be confirmed by setting `wait_s` too."""
    ack_on: AckOn = "received"
    """Whether a replica acknowledges once a write is on its disk, or once readers can see it."""
    ack_from: Literal["any", "other-site"] = "any"
    """With `other-site`, only nodes outside the primary's location acknowledge, so that a write
    survives the loss of that location."""
    on_timeout: Literal["block", "degrade"] = "block"
    """Without enough replicas, `block` waits and `degrade` goes on with those that remain, or
    with none."""
    timeout_s: Seconds = 10.0
    """Seconds to wait for replicas before degrading."""
    degrade_failover: Literal["refuse", "lossy"] = "refuse"
    """After degrading, `refuse` lets only the same primary return; `lossy` allows a failover and
    reports the lost transactions."""
    absent_failover: Literal["refuse", "lossy"] = "refuse"
    """With `acks = 0`, `refuse` promotes only a replica that was following the primary when that
    failed; `lossy` also promotes one that was away."""
    wait_s: Annotated[float, Field(ge=0, le=3600)] = WAIT_S
    """With `acks = 0`, seconds to wait for a failed primary before promoting a replica."""
    rpo_s: Annotated[float, Field(ge=0, le=604_800)] | None = None
    """Recovery point objective: the seconds of acknowledged writes that a failure may lose."""
    rto_s: Annotated[float, Field(gt=0, le=604_800)] | None = None
    """Recovery time objective: the seconds for which a failure may interrupt writes."""
