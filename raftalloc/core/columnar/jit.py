"""Short loops over columns, for which numpy takes ten steps: one, where they were compiled.

A batch costs what its steps cost, however short it is. `kernel` has these compiled when it is. Until then each runs as
it is written, or, where that would take too long or overflow, what stands in for it; both answer the same.

A loop is compiled once, for the types that it is annotated with, and every index is checked: some read what strangers
sent. It makes no array, and calls nothing of other modules, since numba's cache looks at one file.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, ParamSpec, TypeVar

import numpy as np
from numpy.typing import NDArray

Column = NDArray[np.int64]
"""(n,), only read, however it lies in memory."""
Room = NDArray[np.int64]
"""(n,), in one piece, to be written to."""
Slots = NDArray[Any]
"""(n,) int32, in one piece."""
Mask = NDArray[np.bool_]
Octets = NDArray[np.uint8]
"""(n,), in one piece, to be written to; as is a Mask."""

Takes = ParamSpec("Takes")
Gives = TypeVar("Gives")


class Loop(Generic[Takes, Gives]):
    """`run` is the fastest form of it that this process has."""

    def __init__(
        self, written: Callable[Takes, Gives], uncompiled: Callable[Takes, Gives] | None = None
    ) -> None:
        """Not compiled yet."""
        self.written = written
        self.run = self.uncompiled = uncompiled or written

    def compile(self, numba: Any) -> None:
        """Compile it, or take it from numba's cache on the disk."""
        types = {
            "int": numba.int64,
            "bytes": numba.typeof(b""),
            "Column": numba.types.Array(numba.int64, 1, "A", readonly=True),
            "Room": numba.int64[::1],
            "Slots": numba.int32[::1],
            "Mask": numba.boolean[::1],
            "Octets": numba.uint8[::1],
        }
        named = self.written.__annotations__
        takes = tuple(types[hint] for name, hint in named.items() if name != "return")
        self.run = numba.njit([takes], cache=True, boundscheck=True, _nrt=False)(self.written)
