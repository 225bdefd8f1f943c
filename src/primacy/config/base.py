"""The base class of configuration sections."""

from typing import Annotated, Self, get_args

from pydantic import BaseModel, ConfigDict, Field, model_validator

Port = Annotated[int, Field(ge=1, le=65535)]
Seconds = Annotated[float, Field(gt=0, le=3600)]


class Section(BaseModel):
    """An immutable, strictly typed section that rejects unknown keys."""

    model_config = ConfigDict(
        strict=True, extra="forbid", frozen=True, allow_inf_nan=False, defer_build=True
    )

    def with_default(self, key: str, value: object) -> Self:
        """Return a copy in which `key` has `value`, unless the file sets it."""
        copy = self.model_copy()
        if key not in self.model_fields_set:
            vars(copy)[key] = value
        return copy

    @model_validator(mode="before")
    @classmethod
    def _read_choices_in_any_case(cls, table: object) -> object:
        if not isinstance(table, dict):
            return table
        lowered = {key: value.lower() for key, value in table.items() if isinstance(value, str)}
        return table | {key: word for key, word in lowered.items() if cls._is_choice(key, word)}

    @classmethod
    def _is_choice(cls, key: str, word: str) -> bool:
        """Whether `word` is one of the fixed values that the key can have.

        The engines are listed in their registry, and all other choices in the key's type.
        """
        field = cls.model_fields.get(key)
        return field is not None and (key == "engine" or _has_literal(field.annotation, word))


def _has_literal(annotation: object, word: str) -> bool:
    return any(each == word or _has_literal(each, word) for each in get_args(annotation))
