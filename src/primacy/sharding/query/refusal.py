"""The error for statements that cannot be given the result of an unsharded database."""

from primacy.driver.exceptions import NotSupportedError


def refused(
    reason: str, hint: str = "Restrict the statement to one value of the shard key."
) -> NotSupportedError:
    return NotSupportedError(reason, hint=hint)
