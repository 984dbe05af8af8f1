"""Text, table and JSON output, and exit codes.

JSON mirrors the API messages: times in milliseconds, amounts in canonical units (docs/api.md), and
enum values without their prefix. Tables use display units, such as cores. Errors go to stderr, or
with --json to stdout as `{"error": ...}`.

On a terminal, output is *brief*: tables fit the window, and times and money are rounded. Scripts may
read a pipe or file, so those get every column and exact values, as does `-o wide`.
"""

import json
import os
import shutil
import sys
import time
from contextvars import ContextVar
from datetime import UTC, datetime
from decimal import ROUND_HALF_UP, Context, Decimal
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from raftalloc.api.json_form import to_json
from raftalloc.cli.table import Table
from raftalloc.cli.terminal_layout import lay_out
from raftalloc.cli.wrapping import wrap
from raftalloc.core.model.quantities import format_quantity
from raftalloc.errors import (
    Compacted,
    ConfigError,
    DataDirectoryError,
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Rejected,
    Unauthenticated,
    Unavailable,
    error_fields,
    spell_wait,
)
from raftalloc.values.times import DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS
from raftalloc.values.times import format_duration as format_duration

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from google.protobuf.message import Message
    from rich.console import Console

    JsonValue = str | int | float | bool | None | Sequence["JsonValue"] | Mapping[str, "JsonValue"]

PIPE_WIDTH: Final = 200
"""Console width for files and pipes, where Rich would otherwise wrap at 80 columns."""
_TERMINAL_OVERRIDES: Final = ("FORCE_COLOR", "TTY_COMPATIBLE")
_CENT: Final = Decimal("0.01")
_TEN_CENTS: Final = Decimal("0.1")
_ROUNDING_STEPS: Final = ((2 * DAY_MS, HOUR_MS), (10 * MINUTE_MS, MINUTE_MS), (0, SECOND_MS))
"""The shortest distance from now at which a relative time is rounded to each step."""

wide: Final = ContextVar("wide", default=False)
"""Whether the running command was given `-o wide`."""


class Exit(IntEnum):
    """Exit codes. These are public API and are listed in `raftalloc --help`."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    UNAVAILABLE = 3
    UNKNOWN = 4
    FORBIDDEN = 5
    LOCAL = 6
    QUEUED = 7
    INTERRUPTED = 130


EXIT_MEANINGS: Final[Mapping[Exit, str]] = {
    Exit.OK: "success",
    Exit.FAILURE: "rejected, not found, already ended, or a check failed",
    Exit.USAGE: "invalid command line, request or configuration",
    Exit.UNAVAILABLE: "cluster unavailable; nothing was changed, so it is safe to retry",
    Exit.UNKNOWN: "outcome unknown; check whether it took effect before retrying",
    Exit.FORBIDDEN: "not authenticated or not authorized",
    Exit.LOCAL: "local error with a port, process or data directory",
    Exit.QUEUED: "request queued but not yet granted (submit)",
    Exit.INTERRUPTED: "interrupted by Ctrl-C",
}
_EXIT_CODES: Final[tuple[tuple[type[RaftallocError], Exit], ...]] = (
    (InvalidRequest, Exit.USAGE),
    (ConfigError, Exit.USAGE),
    (Rejected, Exit.FAILURE),
    (Compacted, Exit.FAILURE),
    (Unavailable, Exit.UNAVAILABLE),
    (OutcomeUnknown, Exit.UNKNOWN),
    (Unauthenticated, Exit.FORBIDDEN),
    (Forbidden, Exit.FORBIDDEN),
    (DataDirectoryError, Exit.LOCAL),
)
_DEFAULT_REMEDIES: Final[tuple[tuple[type[RaftallocError], str], ...]] = (
    (Compacted, "start from the oldest retained index"),
    (Overloaded, "nothing was changed; try again once the cause above has passed or been fixed"),
    (
        Unavailable,
        "check the cluster with `raftalloc status`, set --endpoint, or increase --timeout",
    ),
    (
        OutcomeUnknown,
        "once the cluster responds, check `raftalloc allocation list`, `raftalloc reservation list` "
        "or `raftalloc events tail` before retrying",
    ),
)


def exit_code_for(error: RaftallocError) -> Exit:
    """Return the exit code for an error. Unlisted types count as local errors."""
    return next((code for kind, code in _EXIT_CODES if isinstance(error, kind)), Exit.LOCAL)


def remedy_for(error: RaftallocError) -> str:
    """Return the suggested remedy for an error, or an empty string."""
    if remedy := getattr(error, "remedy", ""):
        return spell_wait(str(remedy), "add `--wait 10m`", "add `--wait forever`")
    if isinstance(error, Compacted) and error.kept_from_ms:
        start = csv_time(error.kept_from_ms)
        return (
            f"past states are kept only from {start}; if the cluster has an archive, "
            f"`raftalloc audit log --until {start}` lists the earlier records"
        )
    return next((text for kind, text in _DEFAULT_REMEDIES if isinstance(error, kind)), "")


def error_record(error: RaftallocError) -> dict[str, JsonValue]:
    """Convert an error to its JSON form."""
    record: dict[str, JsonValue] = {
        **error_fields(error),
        "remedy": remedy_for(error),
        "exit_code": int(exit_code_for(error)),
    }
    if isinstance(error, Rejected):
        record["numbers"] = error.numbers
    return record


def console(*, error: bool = False) -> Console:
    """Create a console on the current stdout, or on stderr if `error` is set."""
    from rich.console import Console  # Deferred: short commands print without it.

    stream = sys.stderr if error else sys.stdout
    width = None if stream.isatty() else PIPE_WIDTH
    return Console(file=stream, width=width, highlight=False, emoji=False)


def is_brief() -> bool:
    """Return whether output may be shortened, because a person reads it on a terminal."""
    return sys.stdout.isatty() and not wide.get()


def terminal_width() -> int:
    """Return the number of columns of the terminal."""
    return shutil.get_terminal_size().columns


def _needs_rich(*, error: bool) -> bool:
    """Return whether the stream is neither a plain file or pipe nor an ordinary terminal."""
    stream = sys.stderr if error else sys.stdout
    is_dumb = os.environ.get("TERM", "").lower() in ("dumb", "unknown")
    return (is_dumb and stream.isatty()) or any(name in os.environ for name in _TERMINAL_OVERRIDES)


def _write_line(text: str, dimmed: str = "", *, error: bool = False) -> None:
    stream = sys.stderr if error else sys.stdout
    if dimmed and stream.isatty():
        dimmed = f"\x1b[2m{dimmed}\x1b[0m"
    stream.write(f"{text}{dimmed}\n")
    stream.flush()


def printable(text: str) -> str:
    """Replace control and bidirectional characters, which untrusted names could contain."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else "?" for c in text)


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: `1 node`, `2 nodes`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def print_line(text: str, *, note: str = "", error: bool = False) -> None:
    """Print a line with an optional dimmed note. Neither is interpreted as markup."""
    if text and note:
        text = f"{text} "
        note = f"({note})"
    if not _needs_rich(error=error):
        _write_line(printable(text), printable(note), error=error)
        return
    from rich.text import Text

    line = Text.assemble(printable(text), (printable(note), "dim"))
    console(error=error).print(line, soft_wrap=True)


def print_wrapped(text: str, *, note: str = "", error: bool = False) -> None:
    """Print like `print_line`, but on a terminal break long lines between words."""
    if not (sys.stderr if error else sys.stdout).isatty():
        print_line(text, note=note, error=error)
        return
    width = terminal_width()
    indent = " " * (len(text) - len(text.lstrip(" ")) + 2)
    lines = wrap(printable(text), width, indent) if text else []
    remark = printable(f"({note})" if text and note else note)
    if lines and len(wrap(f"{lines[-1]} {remark}", width)) == 1:
        *lines, last = lines
        for line in lines:
            print_line(line, error=error)
        print_line(last, note=note, error=error)
        return
    for line in lines:
        print_line(line, error=error)
    for line in wrap(indent + remark if text else remark, width, indent) if remark else ():
        print_line("", note=line, error=error)


def print_table(table: Table, *, error: bool = False) -> None:
    """Print a table on stdout, or on stderr if `error` is set."""
    if (sys.stderr if error else sys.stdout).isatty():
        _print_fitted(table, error=error)
        return
    lines = None if _needs_rich(error=error) else table.plain_lines(PIPE_WIDTH)
    if lines is None:
        console(error=error).print(table)
    else:
        _write_line("\n".join(lines), error=error)


def _print_fitted(table: Table, *, error: bool) -> None:
    layout = lay_out(table, terminal_width(), keep_all=wide.get())
    if table.title:
        print_line(table.title, error=error)
    for line in layout.header:
        print_line("", note=line, error=error)
    if layout.body:
        print_line("\n".join(layout.body), error=error)
    if layout.hidden:
        print_wrapped("", note=f"`-o wide` also shows {', '.join(layout.hidden)}", error=error)


def show_error(
    error: RaftallocError, *, as_json: bool, field_label: Callable[[str], str] = str
) -> None:
    """Print an error with its field and remedy.

    `field_label` maps an API field name to its display name. JSON keeps the API name.
    """
    record = error_record(error)
    if as_json:
        show_json({"error": record})
        return
    from rich.text import Text

    stderr = console(error=True)
    field = f"{field_label(str(record['field']))}: " if record["field"] else ""
    message = printable(f"{field}{record['message']}")
    if isinstance(error, Forbidden):  # The server puts its remedy in the message.
        message = message.replace("; set agent_type ", f"; set {field_label('agent_type')} ")
    stderr.print(Text.assemble(("error", "bold red"), " ", message), soft_wrap=True)
    if record["remedy"]:
        remedy = printable(str(record["remedy"]))
        remedy = remedy.replace("set agent_type ", f"set {field_label('agent_type')} ")
        stderr.print(Text.assemble(("remedy", "dim"), " ", remedy), soft_wrap=True)


def show_json(value: JsonValue, *, line: bool = False) -> None:
    """Print JSON on stdout. Set `line` for single-line output in streams."""
    sys.stdout.write(json.dumps(value, indent=None if line else 2) + "\n")
    sys.stdout.flush()


def message_to_json(message: Message) -> dict[str, JsonValue]:
    """Convert a message for --json."""
    return to_json(message, cli_compatible=True)


def enum_name(name: str) -> str:
    """Strip an enum prefix: `STATE_LIVE` becomes `LIVE`. An unspecified value becomes empty."""
    short = name.partition("_")[2]
    return "" if short == "UNSPECIFIED" else short


def table(
    title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], optional: Sequence[str] = ()
) -> Table:
    """Build a `Table` from untrusted text."""
    cells = [[printable(cell) for cell in row] for row in rows]
    return Table(printable(title), [printable(name) for name in columns], cells, optional)


def format_shares(thousandths: Mapping[str, int]) -> str:
    """Format thousandths as percentages: `cpu=62.5 % memory=10 %`."""
    return " ".join(f"{kind}={share / 10:g} %" for kind, share in sorted(thousandths.items()))


def format_rounded(kind: str, amount: int) -> str:
    """Format an amount for a table, with at most three decimals."""
    text = format_quantity(kind, amount)
    if len(text.partition(".")[2]) <= 3:
        return text
    return f"{Decimal(text):.3f}".rstrip("0").rstrip(".")


def format_amounts(resources: Mapping[str, int], *, exact: bool = False) -> str:
    """Format canonical amounts in command-line syntax: `cpu=4 memory=8`."""
    format_one = format_quantity if exact else format_rounded
    return " ".join(f"{kind}={format_one(kind, resources[kind])}" for kind in sorted(resources))


def csv_time(at_ms: int) -> str:
    """Format Unix milliseconds in RFC 3339, or as an empty cell for 0."""
    return format_time(at_ms).replace(" ", "T") if at_ms else ""


def format_time(at_ms: int) -> str:
    """Format Unix milliseconds as a UTC timestamp, or a dash for 0."""
    if not at_ms:
        return "-"
    return (
        datetime.fromtimestamp(at_ms / 1000, tz=UTC).strftime("%Y-%m-%d %H:%M:%S")
        + f".{at_ms % 1000:03d}Z"
    )


def format_second(at_ms: int) -> str:
    """Format Unix milliseconds as a UTC timestamp in whole seconds, or a dash for 0."""
    return format_time(at_ms).partition(".")[0] + "Z" if at_ms else "-"


def format_brief_time(at_ms: int) -> str:
    """Format a timestamp, without milliseconds in brief output."""
    return format_second(at_ms) if is_brief() else format_time(at_ms)


def format_relative_time(at_ms: int, *, is_past_state: bool = False) -> str:
    """Format a time as `in 1h 5m` or `20s ago` in brief output, and otherwise as a timestamp.

    A past state keeps its timestamps, since a reader could not tell which moment is "now".
    """
    if is_past_state or not (at_ms and is_brief()):
        return format_brief_time(at_ms)
    ahead_ms = at_ms - time.time_ns() // 10**6
    step_ms = next(step for start, step in _ROUNDING_STEPS if abs(ahead_ms) >= start)
    rounded_ms = round(abs(ahead_ms) / step_ms) * step_ms
    if not rounded_ms:
        return "now"
    distance = format_duration(rounded_ms)
    return f"in {distance}" if ahead_ms > 0 else f"{distance} ago"


def format_money(exact: str, rounding: str = ROUND_HALF_UP) -> str:
    """Round a decimal amount to cents in brief output, keeping two significant digits."""
    amount = Decimal(exact)
    if not is_brief() or amount == amount.to_integral_value():
        return exact
    if abs(amount) < _TEN_CENTS:
        return f"{Context(prec=2, rounding=rounding).normalize(amount):f}"
    return f"{amount.quantize(_CENT, rounding):f}"
