"""Read and parse Prometheus metrics."""

import asyncio

from tests.random_api import access_operations as _access  # noqa: F401 - adds to OPERATIONS
from tests.random_api import analytics_operations as _analytics  # noqa: F401 - adds to OPERATIONS
from tests.random_api import pool_operations as _registered  # noqa: F401 - adds to OPERATIONS


async def scrape(port):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
    head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
    writer.close()
    await writer.wait_closed()
    assert head.split()[1] == "200", head
    return values(body)


def values(text: str) -> dict[str, float]:
    """Return the value of each series."""
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines}
