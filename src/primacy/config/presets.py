"""The durability presets of `primacy init --preset`."""

from dataclasses import dataclass
from typing import Literal

PresetName = Literal["financial", "healthcare", "ecommerce", "social", "iot"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Preset:
    """Values for `[durability]`, with an explanation of what they gain and cost."""

    mode: Literal["synchronous", "semi-synchronous", "asynchronous"]
    settings: dict[str, object]
    trade: str


PRESETS: dict[PresetName, Preset] = {
    "financial": Preset(
        mode="synchronous",
        settings={"acks": "quorum", "on_timeout": "block", "rpo_s": 0, "rto_s": 30},
        trade="A commit waits until a majority of the data nodes has it on disk (on MariaDB, two"
        " nodes), so a failover loses nothing. Each commit costs a round trip, and writes stop"
        " while too few replicas are reachable.",
    ),
    "healthcare": Preset(
        mode="synchronous",
        settings={"acks": 1, "on_timeout": "block", "rpo_s": 0, "rto_s": 30},
        trade="A commit waits until the fastest replica has it on disk, so a failover loses"
        " nothing. Each commit costs a round trip, and writes stop while no replica is reachable.",
    ),
    "ecommerce": Preset(
        mode="semi-synchronous",
        settings={"acks": 1, "on_timeout": "degrade", "timeout_s": 3, "rpo_s": 5, "rto_s": 30},
        trade="A commit waits for one replica, so a failover normally loses nothing. If none"
        " answers for 3 s, writes continue on the primary alone, and are lost if its disk is.",
    ),
    "social": Preset(
        mode="asynchronous",
        settings={"acks": 0, "wait_s": 3, "rpo_s": 10, "rto_s": 30},
        trade="A commit does not wait for replicas, so it is fastest, but a failover loses the"
        " writes that they had not received. A failed primary gets 3 s to return first.",
    ),
    "iot": Preset(
        mode="asynchronous",
        settings={"acks": 0, "wait_s": 0, "rpo_s": 60, "rto_s": 30},
        trade="A commit does not wait for replicas, which may lag by a minute before an alert."
        " A failed primary is replaced at once, and the writes that only it had are lost.",
    ),
}
