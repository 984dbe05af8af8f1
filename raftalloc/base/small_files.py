"""Read whole files that should be small, so that a wrong path such as /dev/zero fails at once."""

from __future__ import annotations

import errno
import json
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from pathlib import Path

SMALL_BYTES_MAX: Final = 1 << 20


def read_small(path: Path, bytes_max: int = SMALL_BYTES_MAX) -> bytes:
    """Return a file's contents. Raises OSError, also if it is larger than `bytes_max`."""
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise OSError(errno.EFBIG, f"the file is larger than {bytes_max} bytes", str(path))
    return content


def read_small_json(path: Path) -> Any:
    """Return the value in a JSON file. Raises OSError or ValueError."""
    try:
        return json.loads(read_small(path))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
