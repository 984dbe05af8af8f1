"""Fixtures for the tests of allocations."""

import pytest

from tests.manager.allocations.site import open_site


@pytest.fixture
def on_site(run):
    async def main(scenario):
        async with open_site() as site:
            await scenario(site)

    return lambda scenario: run(main(scenario))
