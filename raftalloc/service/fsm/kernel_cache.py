"""Load the fast-path kernel from numba's disk cache, without ever compiling it."""

import threading
from collections.abc import Callable
from typing import Any, Final

from raftalloc.core.fastpath.kernel import KERNEL

_LOADING: Final = threading.Lock()


class NotCompiled(Exception):
    """The cache has no kernel for this code and CPU."""


def load_cached(directory: str = "", load: Callable[[], bool] | None = None) -> bool:
    """Call `load`, by default `KERNEL.load`, and stop it if it starts to compile.

    `directory` replaces numba's own choice of a cache. Return False without numba. Raises
    `NotCompiled`, or any other exception if the cache is unusable.
    """
    try:
        import numba
        from numba.core import event
    except ImportError:
        return False
    thread = threading.get_ident()

    class Interrupter(event.Listener):
        def on_start(self, _event: object) -> None:
            if threading.get_ident() == thread:  # An embedding program may compile its own code.
                raise NotCompiled

        def on_end(self, _event: object) -> None:
            pass

    config: Any = numba.config
    install_listener: Any = event.install_listener
    with _LOADING, install_listener("numba:compile", Interrupter()):
        default = config.CACHE_DIR
        config.CACHE_DIR = directory or default
        try:
            return (load or KERNEL.load)()
        finally:
            config.CACHE_DIR = default
