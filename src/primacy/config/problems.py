"""Configuration errors, each with its key, its value and the rule that it breaks."""

from dataclasses import dataclass

from primacy.errors import Rejected


@dataclass(frozen=True, slots=True)
class Problem:
    """One configuration error."""

    key: str
    value: str
    rule: str

    def __str__(self) -> str:
        return (
            f"{self.key} = {self.value}: {self.rule}" if self.value else f"{self.key}: {self.rule}"
        )


class ConfigRejected(Rejected):
    """The configuration cannot be used; `problems` holds every mistake."""

    def __init__(self, source: str, problems: tuple[Problem, ...]) -> None:
        count = "1 mistake" if len(problems) == 1 else f"{len(problems)} mistakes"
        lines = "".join(f"\n  - {each}" for each in problems)
        super().__init__(
            f"{source}: {count}{lines}\nNothing was changed", hint="Correct and retry."
        )
        self.problems = problems


class ConfigUnreadable(ConfigRejected):
    """The configuration file is missing or cannot be read, so it has no mistakes to list."""

    def __init__(self, what: str, *, hint: str) -> None:
        Rejected.__init__(self, what, hint=hint)
        self.problems = (Problem("file", "", str(self)),)
