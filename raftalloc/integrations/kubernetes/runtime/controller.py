"""Run the controller's components side by side."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence


class Component(Protocol):
    """A part of the controller. It must be correct beside another instance of itself."""

    async def run(self) -> None:
        """Work until cancelled, retrying through outages. An exception stops the controller."""


async def run_components(components: Sequence[Component]) -> None:
    """Run the components until cancelled, or raise the first error."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for component in components:
                tasks.create_task(component.run())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
