"""What a user is told about a schema change that has reached only some shards."""

from collections.abc import Mapping

from primacy.driver.exceptions import StatementRefused
from primacy.sharding.query.ddl.journal import Pending, Progress
from primacy.sharding.query.ddl.repetition import empties, is_idempotent, moves_rows

_COMMAND = "`primacy shard schema --{}`"
_ABANDON = f"With {_COMMAND.format('abandon')}, the shards stay as they are."


def unfinished(pending: Pending, progress: Mapping[str, Progress], engine: str) -> StatementRefused:
    author = "the registered user" if pending.author == "" else pending.author or "an unknown user"
    return StatementRefused(
        f"a schema change of {author} has reached only some shards",
        hint=f"See `primacy shard schema`. {remedy(pending, progress, engine)}",
    )


def remedy(pending: Pending, progress: Mapping[str, Progress], engine: str) -> str:
    if pending.is_transaction:
        return f"It commits on all shards or on none. {_COMMAND.format('resume')} publishes that."
    unknown = ", ".join(name for name, each in progress.items() if each == "unknown")
    if unknown and not (empties(pending.sql, engine) or is_idempotent(pending.sql, engine)):
        return (
            f"The schema does not show whether it has run on {unknown}, so it is not repeated."
            " Look at the table there, run the statement at the own URL of each shard that lacks"
            f" it, and then run {_COMMAND.format('abandon')}."
        )
    if moves_rows(pending.sql, engine):
        return (
            "Finishing it would also affect the rows that were written since. To accept that, send"
            f" the statement again as the same user. {_ABANDON}"
        )
    return f"As the same user, send it again or run {_COMMAND.format('resume')}. {_ABANDON}"
