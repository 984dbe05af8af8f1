"""Output of the tools: progress lines on stderr, and a JSON report."""

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

STDOUT = "-"


def write(path: str, report: Mapping[str, Any]) -> None:
    """Write the report as JSON to a file, or to stdout for "-". Do nothing if the path is empty."""
    text = json.dumps(report, indent=2) + "\n"
    if path == STDOUT:
        sys.stdout.write(text)
    elif path:
        Path(path).write_text(text, encoding="utf-8")


def say(line: str) -> None:
    """Print a line to stderr, which leaves stdout free for the report."""
    print(line, file=sys.stderr, flush=True)
