"""Optional numba compilation of short loops that would take many numpy calls.

Per-call overhead dominates small batches. The loops are compiled together with the fast-path
kernel. Until then each runs interpreted, or uses an equivalent fallback if interpreting it would be
too slow or overflow.

The compiled signature comes from the annotation text, so parameters must use the type names listed
in `JitLoop.compile` or have a sample value. In a loop, a `Column` is read-only with any stride, a `Mask`
is writable and contiguous, and both have the shape (n,).

Bounds checks are on because some loops read untrusted input. A loop must not allocate arrays, or call
into other modules: numba's cache tracks only one source file.
"""

from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

OutputColumn = NDArray[np.int64]
"""Writable and contiguous, shape (n,)."""
Slots = NDArray[Any]
"""Contiguous int32, shape (n,)."""
Octets = NDArray[np.uint8]
"""Writable and contiguous, shape (n,)."""


class JitLoop[**Params, Result]:
    """A function whose `run` attribute is the fastest implementation loaded so far."""

    def __init__(
        self,
        function: Callable[Params, Result],
        fallback: Callable[Params, Result] | None = None,
        samples: Mapping[str, Any] | None = None,
    ) -> None:
        self._samples = samples or {}
        self.function = function
        self.run = self.fallback = fallback or function

    @property
    def is_compiled(self) -> bool:
        return self.run is not self.fallback

    def compile(self, numba: Any, *, cache: bool) -> None:
        """Compile the function, or load it from numba's disk cache."""
        if numba.config.DISABLE_JIT:  # Interpreted, the loop would return numpy's scalars.
            return
        types = {
            "int": numba.int64,
            "bytes": numba.typeof(b""),
            "Column": numba.types.Array(numba.int64, 1, "A", readonly=True),
            "OutputColumn": numba.int64[::1],
            "Slots": numba.int32[::1],
            "Mask": numba.boolean[::1],
            "Octets": numba.uint8[::1],
            **{name: numba.typeof(sample) for name, sample in self._samples.items()},
        }
        # As text, because `Column` and `OutputColumn` are the same type.
        hints = get_annotations(self.function, format=Format.STRING)
        signature = tuple(types[hint] for name, hint in hints.items() if name != "return")
        self.run = numba.njit([signature], cache=cache, boundscheck=True, _nrt=False)(self.function)
