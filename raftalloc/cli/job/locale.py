"""Undo Python's locale coercion (PEP 538), which a job must not inherit."""

import os
from contextlib import suppress


def restore_locale() -> None:
    """Give `LC_CTYPE` the value that this process was started with. This needs Linux."""
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        entries = file.read().split(b"\0")
        os.environ.pop("LC_CTYPE", None)
        for entry in entries:
            name, _, value = entry.partition(b"=")
            if name == b"LC_CTYPE":
                os.environb[name] = value
