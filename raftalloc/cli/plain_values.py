"""Convert ordinary command-line values without Typer's validators, and bound every number.

Typer validates with pydantic, whose import takes a quarter of a short command's time. Every unusual
or invalid value still goes to Typer, so the results and the error messages are Typer's. An option
without a declared range takes 0 to `NUMBER_MAX`, which the API's 64-bit fields can hold.
"""

import re
from contextlib import suppress
from functools import partial
from inspect import unwrap
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, Union, get_args, get_origin, get_type_hints

import typer

from raftalloc.values.text import show

if TYPE_CHECKING:
    from collections.abc import Callable

    from typer.models import ParameterInfo

NUMBER_MAX: Final = (1 << 63) - 1
_NOT_PLAIN: Final = object()
_NUMBERS: Final = {int: re.compile(r"[0-9]{1,18}"), float: re.compile(r"[0-9]{1,9}(\.[0-9]{1,9})?")}


def add_shortcuts(command: Any) -> None:
    """Make a Click command try `_convert` before Typer's own conversion."""
    # The wrapper that Typer adds does not inherit assigned annotations.
    declared = (
        get_type_hints(unwrap(command.callback), include_extras=True) if command.callback else {}
    )
    for parameter in command.params:
        annotation = declared[parameter.name]
        if get_origin(annotation) is Annotated:
            parameter.process_value = partial(
                _process_value, parameter, annotation, parameter.process_value
            )


def _process_value(
    parameter: Any, annotation: Any, validate: Callable[[Any, Any], Any], context: Any, value: Any
) -> Any:
    kind, info, *constraints = get_args(annotation)
    is_missing = parameter.required and (not value or parameter.value_is_missing(value))
    if not (constraints or is_missing):
        plain = _NOT_PLAIN
        with suppress(ValueError):  # Typer then converts the value, or reports the error.
            plain = _convert(value, kind, info)
        if plain is not _NOT_PLAIN:
            return parameter.callback(context, parameter, plain) if parameter.callback else plain
    converted = validate(context, value)
    low = 0 if info.min is None else info.min
    for number in converted if isinstance(converted, list | tuple) else [converted]:
        if type(number) in _NUMBERS and not low <= number <= NUMBER_MAX:
            problem = f"{show(number)} is out of range; use {low} to {info.max or NUMBER_MAX}"
            raise typer.BadParameter(problem, context, parameter)
    return converted


def _convert(value: Any, kind: Any, info: ParameterInfo) -> Any:
    """Return the converted value. Raises ValueError to leave it to Typer."""
    if get_origin(kind) in (Union, UnionType):
        kind = get_args(kind)[0]
    is_list = get_origin(kind) is list
    if value is None:
        return None
    if is_list and isinstance(value, list | tuple):
        return [_convert(item, get_args(kind)[0], info) for item in value]
    if info.parser and not is_list:
        return info.parser(value)
    if kind is bool and isinstance(value, bool):
        return value
    if kind is str and isinstance(value, str | int) and str(value).isascii():
        return str(value)
    if kind in _NUMBERS and _NUMBERS[kind].fullmatch(str(value)):
        number = kind(value)
        if (info.min is None or number >= info.min) and (info.max is None or number <= info.max):
            return number
    raise ValueError("not a plain value")
