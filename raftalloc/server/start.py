"""Entry point of `raftallocd`. Minimizes import time, then runs `server.main`."""

import gc
import os
import sys
from typing import cast


def main() -> int:
    """Run the daemon and return its exit code."""
    # Imports create almost no garbage, so collecting during them only slows startup.
    gc.disable()
    # structlog imports rich and pygments for a traceback style that the daemon never uses.
    block_rich = "rich" not in sys.modules
    if block_rich:
        cast("dict[str, object]", sys.modules)["rich"] = None
    _import_aiohttp()
    from raftalloc.server.main import main as run

    if block_rich:
        del sys.modules["rich"]
    gc.freeze()
    gc.enable()
    return run()


def _import_aiohttp() -> None:
    """Import aiohttp without parsing the system's CA bundle. The daemon uses only its server."""
    bundle = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        import aiohttp  # noqa: F401
    finally:
        del os.environ["SSL_CERT_FILE"]
        if bundle is not None:
            os.environ["SSL_CERT_FILE"] = bundle


if __name__ == "__main__":
    sys.exit(main())
