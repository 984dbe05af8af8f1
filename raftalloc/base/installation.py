"""Tell the complete package from raftalloc-client, which has only some of its files and dependencies."""

from functools import cache
from importlib.util import find_spec

from raftalloc.errors import ConfigError


@cache
def is_client_only() -> bool:
    server = find_spec("raftalloc.server")
    return server is None or server.origin is None  # A left-over directory is a namespace package.


def distribution_name() -> str:
    return "raftalloc-client" if is_client_only() else "raftalloc"


def require_complete(feature: str, alternative: str = "") -> None:
    """Raise ConfigError, naming the package to install, if this is raftalloc-client."""
    if is_client_only():
        remedy = "run `pip uninstall raftalloc-client`, then `pip install raftalloc`"
        raise ConfigError(
            f"{feature} needs the package raftalloc, but only raftalloc-client is installed; "
            + (f"{alternative}, or {remedy}" if alternative else remedy)
        )
