"""Run the controller's components side by side."""

import asyncio
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence


class Component(Protocol):
    """A part of the controller."""

    async def run(self) -> None:
        """Work until cancelled, retrying through outages. An exception stops the controller."""


async def run_components(components: Sequence[Component]) -> None:
    """Run the components until cancelled, or raise the first error."""
    await run_together([component.run for component in components])


async def run_together(functions: Sequence[Callable[[], Coroutine[None, None, None]]]) -> None:
    """Run the functions until cancelled, or raise the first error."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for function in functions:
                tasks.create_task(function())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
