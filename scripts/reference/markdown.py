"""Format text as Markdown."""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Row = tuple[str, ...]


def inline(text: str) -> str:
    """Join lines, and escape markup characters outside code spans."""
    return re.sub(
        r"(`[^`]*`)|\*|<(?!br>)", lambda match: match[1] or f"\\{match[0]}", " ".join(text.split())
    )


def code_list(names: Iterable[str]) -> str:
    """Format names as comma-separated code spans."""
    return ", ".join(f"`{name}`" for name in names)


def table(header: Row, rows: Iterable[Row]) -> str:
    """Format a Markdown table, or return an empty string if there are no rows."""
    head, *body = (
        "| " + " | ".join(inline(cell).replace("|", "\\|") for cell in row) + " |"
        for row in (header, *rows)
    )
    return "\n".join([head, "|---" * len(header) + "|", *body]) if body else ""


def paragraphs(text: str) -> Iterator[str]:
    """Convert plain text to Markdown. Paragraphs with indentation or columns keep their layout."""
    for block in text.replace("\b\n", "").split("\n\n"):
        yield f"```text\n{block}\n```" if "  " in block else inline(block)


def join_blocks(blocks: Iterable[str]) -> str:
    """Join the non-empty Markdown blocks."""
    return "\n\n".join(filter(None, blocks)) + "\n"
