"""Read and replace small files. Reads are bounded, so that a wrong path such as /dev/zero fails at once."""

import errno
import json
import os
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from pathlib import Path

SMALL_BYTES_MAX: Final = 1 << 20
GITIGNORE: Final = ".gitignore"
IGNORE_ALL: Final = b"# Created by raftalloc.\n*\n"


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


def replace_file(path: Path, content: bytes, *, mode: int = 0o666) -> None:
    """Write a file atomically and durably."""
    temporary = path.with_name(f".{os.urandom(8).hex()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
