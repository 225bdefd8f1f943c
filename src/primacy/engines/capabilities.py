"""The capabilities of each engine, importable without the engine's driver.

The configuration is checked against them. `engines.api.Capabilities` describes each field.
`acks_max` is the most acknowledgements that a commit can wait for, or None for any number, and
`alternative` is the engine that an error message suggests for an unsupported setting.
"""

from primacy.engines.api import Capabilities

MARIADB = Capabilities(
    name="mariadb",
    acks_max=1,  # The first acknowledgement from any semi-synchronous replica ends the wait.
    ack_on=frozenset({"received"}),
    alternative="sqlite",
    cascades=True,
    replicas_share_mistakes=True,
)

MYSQL = Capabilities(
    name="mysql",
    acks_max=None,
    ack_on=frozenset({"received"}),
    alternative="sqlite",
    cascades=True,
    accepts_proxy_header=False,
    replicas_share_mistakes=True,
)

SQLITE = Capabilities(
    name="sqlite",
    acks_max=None,
    ack_on=frozenset({"received", "applied"}),
    alternative="",
    cascades=True,
)

POSTGRESQL = Capabilities(
    name="postgresql",
    acks_max=None,
    ack_on=frozenset({"received", "applied"}),
    alternative="",
    cascades=True,
    position_unit="bytes",
    replicates_across_versions=False,
    accepts_proxy_header=False,
)
