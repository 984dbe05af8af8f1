"""Clean up typed text and quote it in error messages."""

from typing import Final

_SHOWN_MAX: Final = 60
_PARSED_MAX: Final = 100
_FORMULA_STARTS: Final = tuple("=+-@\uff1d\uff0b\uff0d\uff20")


def tidy(text: str) -> str:
    """Trim and collapse whitespace. Return "" for text too long to be a number, unit or time."""
    text = " ".join(text.split())
    return text if len(text) <= _PARSED_MAX else ""


def to_text(value: object) -> str:
    """Like `str`, but describe a huge integer, which Python may refuse to convert."""
    if isinstance(value, int) and abs(value) > 10**_SHOWN_MAX:
        return f"an integer of {value.bit_length()} bits"
    return str(value)


def show(value: object) -> str:
    """Format a value for an error message, truncated and without control characters."""
    text = to_text(value)
    printable = "".join(c if c.isprintable() else "?" for c in text[:_SHOWN_MAX])
    return printable + ("..." if len(text) > _SHOWN_MAX else "")


def quote(value: object) -> str:
    """Like `show`, but put text in quotes and escape invisible characters."""
    if not isinstance(value, str):
        return show(value)
    return repr(value[:_SHOWN_MAX] + ("..." if len(value) > _SHOWN_MAX else ""))


def escape_invisible(text: str) -> str:
    """Write control and bidirectional characters as escapes, which a terminal does not obey."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def csv_cell(text: str) -> str:
    """Escape invisible characters, and quote text that a spreadsheet would run as a formula."""
    text = escape_invisible(text)
    return f"'{text}" if text.lstrip().startswith(_FORMULA_STARTS) else text
