"""The error for statements that cannot be given the result of an unsharded database."""

from primacy.driver.exceptions import NotSupportedError

ONE_KEY = "Restrict the statement to one value of the shard key."


def refused(reason: str, hint: str = ONE_KEY) -> NotSupportedError:
    return NotSupportedError(reason, hint=hint)
