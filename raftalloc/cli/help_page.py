"""Lay out the help of every command.

Typer's own layout shows Python types, splits words to fit its tables, and keeps the line breaks of
docstrings. Commands and parameters are typed as `Any` because the Click version is internal to Typer.
"""

import re
import shutil
import textwrap
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import typer

if TYPE_CHECKING:
    from collections.abc import Iterator

_WIDTH_MIN: Final = 50
_WIDTH_MAX: Final = 100
_LABEL_WIDTH_MAX: Final = 24
"""A longer label gets a line of its own."""
_SHOWN_BOUND_MAX: Final = 10**9
"""A larger bound only keeps a number within its field."""
_PHRASE: Final = re.compile(r"""(?<!\w)([`"']).+?\1|(Default:|Minimum:|Range: \S+ to) \S+""")
_NO_BREAK: Final = "\xa0"
EXAMPLES_HEADING: Final = "\n\nExamples:\n"
"""Starts the last paragraph of a command's docstring. Its lines must fit in 80 columns."""


def install(command: Any) -> None:
    """Replace the help and the usage line of a Click command."""
    command.format_help = partial(_print_help, command)
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            parameter.get_usage_pieces = partial(_usage_pieces, parameter)


def format_syntax(parameter: Any) -> str:
    """Return an option's flags and placeholder, or an argument's placeholder."""
    if parameter.param_type_name == "argument":
        name = str(parameter.metavar or parameter.name.upper())
        return f"{name}..." if parameter.nargs == -1 and "..." not in name else name
    flags = sorted(parameter.opts, key=lambda flag: not flag.startswith("--"))
    names = ", ".join([*flags, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {_placeholder(parameter, flags[0])}"


def describe(parameter: Any, quote: str = "") -> str:
    """Return a parameter's help, valid values and default. `quote` surrounds each literal."""
    notes = [parameter.help or ""]
    if choices := _choices(parameter):
        notes.append(f"Choices: {', '.join(quote + each + quote for each in choices)}.")
    low, high = _bounds(parameter)
    if high is not None and high <= _SHOWN_BOUND_MAX:
        notes.append(f"Range: {low:.10g} to {high:.10g}.")
    elif low > 0 and parameter.param_type_name == "option":
        notes.append(f"Minimum: {low:.10g}.")
    if parameter.required:
        notes.append("Required.")
    elif default := _format_default(parameter):
        notes.append(f"Default: {quote}{default}{quote}.")
    if parameter.envvar:
        notes.append(f"Environment: {quote}{parameter.envvar}{quote}.")
    return " ".join(notes)


def common_options(command: Any) -> list[Any]:
    """Return the options that a command's examples use, in order of first use."""
    words = (command.help or "").partition(EXAMPLES_HEADING)[2].split()
    by_flag = {flag: each for each in command.params for flag in each.opts if flag[0] == "-"}
    return list(dict.fromkeys(by_flag[word] for word in words if word in by_flag))


def _bounds(parameter: Any) -> tuple[float, float | None]:
    source = getattr(parameter, "type", parameter)  # Typer 0.28 keeps them in the type.
    return getattr(source, "min", None) or 0, getattr(source, "max", None)


def _choices(parameter: Any) -> list[str]:
    """Return the keywords of a metavar such as `<low|high>`."""
    metavar = parameter.metavar or ""
    return metavar[1:-1].split("|") if metavar.startswith("<") else []


def _placeholder(option: Any, flag: str) -> str:
    if option.metavar:
        return "CHOICE" if _choices(option) else str(option.metavar)
    is_number = isinstance(option.default, int | float) or any(_bounds(option))
    return "N" if is_number else flag.rpartition("-")[2].upper()


def _format_default(parameter: Any) -> str:
    """Return the default as a user would type it, or "" if it means that the option is unset."""
    default = parameter.default
    if not (default and parameter.show_default):
        return ""
    if default is True:
        return str(parameter.opts[0])
    if isinstance(default, float):
        return f"{default:g}{'s' if parameter.metavar == 'DURATION' else ''}"
    return str(default)


def _usage_pieces(argument: Any, _context: Any) -> list[str]:
    syntax = format_syntax(argument)
    return [syntax if argument.required else f"[{syntax}]"]


def _print_help(command: Any, context: Any, _formatter: Any) -> None:
    """Print directly, because Typer discards the formatter's text if a group has no arguments."""
    width = max(_WIDTH_MIN, min(shutil.get_terminal_size().columns, _WIDTH_MAX))
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    blocks = [
        _fill(usage, width, "Usage: "),
        _reflow(command.help or "", width),
        *_format_sections(_parameter_sections(command, context), width),
        *_format_sections(_command_sections(command), width),
        _reflow(command.epilog or "", width),
    ]
    typer.echo("\n\n".join(filter(None, blocks)))


def _parameter_sections(command: Any, context: Any) -> dict[str, dict[str, str]]:
    common = {format_syntax(option): describe(option) for option in common_options(command)}
    sections = {"Arguments": {}, "Common options": common, "Options": {}}
    for parameter in command.get_params(context):
        if not (parameter.hidden or format_syntax(parameter) in common):
            title = parameter.rich_help_panel or f"{parameter.param_type_name.title()}s"
            sections.setdefault(title, {})[format_syntax(parameter)] = describe(parameter)
    return sections


def _command_sections(group: Any) -> dict[str, dict[str, str]]:
    sections: dict[str, dict[str, str]] = {}
    for name, command in getattr(group, "commands", {}).items():
        if not command.hidden:
            summary = (command.help or "").partition("\n\n")[0]
            sections.setdefault(command.rich_help_panel or "Commands", {})[name] = summary
    return sections


def _format_sections(sections: dict[str, dict[str, str]], width: int) -> Iterator[str]:
    """Yield each section's title, labels and descriptions. All sections share their columns."""
    longest = max((len(label) for rows in sections.values() for label in rows), default=0)
    label_width = min(longest, _LABEL_WIDTH_MAX)
    for title, rows in sections.items():
        if rows:
            lines = [_format_row(*row, label_width, width) for row in rows.items()]
            yield "\n".join([typer.style(f"{title}:", bold=True), *lines])


def _format_row(label: str, description: str, label_width: int, width: int) -> str:
    text = _fill(description, width, " " * (label_width + 4))
    rest = text[len(label) + 2 :] if len(label) <= label_width else f"\n{text}"
    return f"  {typer.style(label, fg='cyan')}{rest}"


def _reflow(text: str, width: int) -> str:
    """Fill each paragraph, unless it has indented lines, as an example or a table does."""
    return "\n\n".join(
        paragraph if re.search(r"(?m)^ ", paragraph) else _fill(paragraph, width)
        for paragraph in text.strip().split("\n\n")
    )


def _fill(text: str, width: int, prefix: str = "") -> str:
    """Break lines only at spaces, and not inside a quotation or a short note that fits on one line."""

    def protect(phrase: re.Match[str]) -> str:
        fits = len(prefix) + len(f"({phrase[0]}).") <= width
        return phrase[0].replace(" ", _NO_BREAK) if fits else phrase[0]

    filled = textwrap.fill(
        _PHRASE.sub(protect, " ".join(text.split())),
        width,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return filled.replace(_NO_BREAK, " ")
