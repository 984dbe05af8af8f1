"""The value types and base table of the pydantic schema."""

from typing import Annotated, Any, Final

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    model_validator,
)

from raftalloc.config.document import flatten, suggest
from raftalloc.values.keywords import find_keyword


class Invalid(ValueError):
    """A validation failure. `keys` lead from the validated table to the offending value."""

    def __init__(self, problem: str, remedy: str, *keys: str) -> None:
        self.problem = problem
        self.remedy = remedy
        self.keys = keys


def integer(low: int, high: int) -> Any:
    def explain(value: object, validate: ValidatorFunctionWrapHandler) -> object:
        try:
            return validate(None if isinstance(value, bool) else value)
        except ValidationError as error:
            is_bound = error.errors()[0]["type"].endswith("_equal")
            problem = f"{value} is out of range" if is_bound else f"{value!r:.60} is not an integer"
            raise Invalid(problem, f"use {low} to {high}") from None

    return Annotated[int, Field(ge=low, le=high), WrapValidator(explain)]


def check_text(value: object) -> str:
    if not isinstance(value, str) or not value or "\0" in value:
        raise Invalid(f"{value!r:.60} is not a valid string", "use non-empty text, in quotes")
    return value


def check_optional_text(value: object) -> str:
    """Accept any string. The error does not quote the value, which may be a misplaced secret."""
    if not isinstance(value, str) or "\0" in value:
        raise Invalid("is not a valid string", "use text, in quotes")
    return value


def check_choice(choices: tuple[str, ...], value: object) -> str:
    if keyword := find_keyword(value, choices):
        return keyword
    raise Invalid(f"{value!r:.60} is not a valid choice", suggest(str(value), choices))


def _labels(table: dict[str, Any]) -> dict[str, str]:
    labels = {}
    for key, value in flatten(table).items():
        if value is None or isinstance(value, list | dict):
            raise Invalid("needs a single value", "use text or a number", key)
        labels[key] = str(value).lower() if isinstance(value, bool) else str(value)
    return labels


# In YAML, a section whose entries are all commented out is null.
NULL_IS_EMPTY: Final = BeforeValidator(lambda value: {} if value is None else value)
_WITHOUT_PERCENT: Final = BeforeValidator(
    lambda value: value.removesuffix("%").strip() if isinstance(value, str) else value
)
_NOT_BOOLEAN: Final = BeforeValidator(
    lambda value: str(value).lower() if isinstance(value, bool) else value
)
Settings = Annotated[dict[str, Any], NULL_IS_EMPTY]
NamedSettings = Annotated[dict[str, Settings], NULL_IS_EMPTY]
Labels = Annotated[Settings, AfterValidator(_labels)]
Percent = Annotated[int, Field(ge=0, le=100), _NOT_BOOLEAN, _WITHOUT_PERCENT]


class Table(BaseModel):
    """A table with fixed keys."""

    model_config = ConfigDict(extra="forbid", defer_build=True)

    @model_validator(mode="before")
    @classmethod
    def _check_keys(cls, table: object) -> object:
        known = [field.alias or name for name, field in cls.model_fields.items()]
        if isinstance(table, dict) and cls.model_config["extra"] == "forbid":
            for key in table:
                if key not in known:
                    raise Invalid("unknown key", suggest(key, known), key)
        return {} if table is None else table
