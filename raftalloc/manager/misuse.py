"""A clear error for `with` on the asynchronous API."""

from typing import TYPE_CHECKING, NoReturn


class AsyncOnly:
    """Mixin for an asynchronous context manager. A type checker reports the mistake by itself."""

    def _abandon(self) -> None:
        """Free what the failed `with` statement would leave behind."""

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            self._abandon()
            raise TypeError(
                "ResourceManager is asynchronous: use `async with`, or SyncResourceManager for `with`"
            )

        def __exit__(self, *_: object) -> None:
            """Python looks this up before it calls `__enter__`."""
