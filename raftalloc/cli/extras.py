"""Errors for commands whose optional dependencies are missing."""

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftalloc.base.installation import distribution_name
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def needs_extra(command: str, extra: str, *modules: str) -> Iterator[None]:
    """Turn a failed import of one of `modules` into an error that names the extra."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in modules:
            raise
        raise ConfigError(
            f"{command} needs {modules[0]}; install it with: pip install '{distribution_name()}[{extra}]'"
        ) from None
