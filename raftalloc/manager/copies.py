"""Pickle a manager as its connection settings, for use in a worker process.

A process pool pickles the arguments of every task. Each worker thread therefore keeps the copy that
it has restored, so that a million tasks need one connection per worker and not a million.
"""

import os
import threading
from dataclasses import astuple, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.rpc.tokens import resolve_token
from raftalloc.errors import InvalidRequest
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from raftalloc.manager.backend import Target

_THIS_THREAD: Final = threading.local()


@dataclass(frozen=True, slots=True)
class Settings:
    """Constructor arguments that do not depend on the working directory or the environment."""

    endpoints: tuple[str, ...]
    tls: TlsFiles | None
    timeout: float
    token: str = field(repr=False)
    found_in: str
    """As in `Target`. The copy gets explicit endpoints, which would otherwise count as a choice."""


def export_settings(cluster: Target | None, timeout: float) -> Settings:
    """Return the settings of a result of `find_cluster`."""
    if cluster is None:
        raise InvalidRequest(
            "manager",
            "uses an embedded replica, which another process cannot share",
            "run `raftalloc up`, and pass its config_path or set RAFTALLOC_ENDPOINTS",
        )
    tls = TlsFiles.of_client(cluster.tls) if isinstance(cluster.tls, str) else cluster.tls
    if tls is not None:
        tls = TlsFiles(*(path and os.path.abspath(path) for path in astuple(tls)))
    token = resolve_token(cluster.token)
    return Settings(tuple(cluster.endpoints or ()), tls, timeout, token, cluster.found_in)


def restore_copy(manager_type: type[Any], settings: Settings) -> Any:
    """Return this thread's open manager with these settings, or else a new one."""
    copies: dict[object, Any] = vars(_THIS_THREAD).setdefault("copies", {})
    key = os.getpid(), manager_type, settings  # A forked child cannot use its parent's copies.
    if key not in copies or copies[key]._is_closed:
        copy = copies[key] = manager_type(
            endpoints=settings.endpoints,
            tls=settings.tls,
            timeout=settings.timeout,
            token=settings.token,
        )
        manager = getattr(copy, "asynchronous", copy)
        manager._target = replace(manager._target, found_in=settings.found_in)
    return copies[key]
