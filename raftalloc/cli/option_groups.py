"""Reusable option groups: a dataclass parameter expands into one option per field.

Typer builds a command from a function signature. `with_flat_signature` gives a wrapper the expanded
signature, and `group_arguments` rebuilds the dataclasses from the parsed values.
"""

import inspect
import re
from dataclasses import is_dataclass
from typing import TYPE_CHECKING, Final, get_type_hints

from typer.models import OptionInfo

from raftalloc.cli.keyword_options import with_keyword_parser

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

_KEYWORD: Final = inspect.Parameter.KEYWORD_ONLY
_ARGUMENT_NAMES: Final = {"under": "QUOTA"}
"""Positional arguments whose API field has an unrelated name."""
_OPTION_NAMES: Final = {"agent_type": "quota"}
"""Options that some commands have in place of an API field."""


def command_parameters(command: Callable[..., object]) -> list[inspect.Parameter]:
    """Return a command's parameters with their annotations resolved."""
    hints = get_type_hints(command, include_extras=True)
    parameters = inspect.signature(command).parameters.values()
    return [
        param.replace(annotation=hints.get(param.name, param.annotation)) for param in parameters
    ]


def group_arguments(
    declared: Sequence[inspect.Parameter], values: Mapping[str, object]
) -> dict[str, object]:
    """Convert Typer's flat values into the command's arguments, constructing each dataclass."""
    remaining = dict(values)
    arguments: dict[str, object] = {}
    for parameter in declared:
        group = _group_type(parameter)
        if group is None:
            arguments[parameter.name] = remaining.pop(parameter.name)
        else:
            arguments[parameter.name] = group(
                **{param.name: remaining.pop(param.name) for param in _group_parameters(group)}
            )
    return arguments


def with_flat_signature(
    run: Callable[..., None],
    command: Callable[..., object],
    declared: Sequence[inspect.Parameter],
    options: Sequence[tuple[str, object, object]],
) -> Callable[..., None]:
    """Give `run` the command's name, docstring and expanded parameters.

    `options` lists extra parameters to append, as `(name, annotation, default)`.
    """
    parameters: list[inspect.Parameter] = []
    for parameter in declared:
        group = _group_type(parameter)
        parameters += [parameter] if group is None else _group_parameters(group)
    for name, annotation, default in options:
        parameters.append(inspect.Parameter(name, _KEYWORD, default=default, annotation=annotation))
    parameters = [with_keyword_parser(parameter).replace(kind=_KEYWORD) for parameter in parameters]
    # Read by `inspect`.
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    run.__name__ = command.__name__
    run.__doc__ = command.__doc__
    run.__module__ = command.__module__
    return run


def option_for_field(field: str, command: Callable[..., None]) -> str:
    """Return the command's option for an API field, or the field itself if there is none.

    For example, `start_ms` becomes `--start`, `constraints[0]` becomes `--constraint`, and
    `allowance.nominal.cpu` becomes `--nominal cpu`.
    """
    parts = re.sub(r"\[\d+\]", "", field).removeprefix("nodes.").removeprefix("allowance.")
    word, _, rest = parts.partition(".")
    parameters = inspect.signature(command).parameters
    stems = (word.removesuffix(end) for end in ("_ms", "_id", "s"))
    for name in (word, *stems, _OPTION_NAMES.get(word, word)):
        option = long_flag(parameters.get(name))
        if option:
            return f"{option} {rest}".rstrip()
    return _ARGUMENT_NAMES.get(field, field)


def long_flag(parameter: inspect.Parameter | None) -> str:
    """Return a parameter's long flag, or an empty string for a positional argument."""
    metadata = getattr(parameter.annotation, "__metadata__", ()) if parameter else ()
    for option in metadata:
        if parameter and isinstance(option, OptionInfo):
            # Inside `Annotated`, Typer stores the first flag in `default`.
            flags = (option.default, *(option.param_decls or ()))
            long_flags = [flag for flag in map(str, flags) if flag.startswith("--")]
            return (
                long_flags[0].partition("/")[0]
                if long_flags
                else f"--{parameter.name.replace('_', '-')}"
            )
    return ""


def _group_type(parameter: inspect.Parameter) -> Callable[..., object] | None:
    """Return the parameter's type if it is a dataclass, otherwise None."""
    annotation = parameter.annotation
    return annotation if isinstance(annotation, type) and is_dataclass(annotation) else None


def _group_parameters(group: Callable[..., object]) -> list[inspect.Parameter]:
    """Return a dataclass's constructor parameters with their annotations resolved."""
    hints = get_type_hints(group, include_extras=True)
    parameters = inspect.signature(group).parameters.values()
    return [param.replace(annotation=hints[param.name]) for param in parameters]
