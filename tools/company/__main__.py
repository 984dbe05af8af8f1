"""Start a cluster that has 45 days of a company's work behind it, and say how to open its UI."""

import argparse
import asyncio
import shlex
from pathlib import Path

from tools.company.history import DAYS, create_company


async def _start(directory: Path) -> None:
    print(f"Running {DAYS} days of work, which takes a minute or two.", flush=True)
    cluster, counts = await create_company(directory)
    await cluster.close()
    print(", ".join(f"{count:,} {name}" for name, count in counts.items()) + ".")
    print(f"Open the UI:  .venv/bin/raftalloc ui --config {shlex.quote(cluster.config.path)}")
    print(f"Stop it:      .venv/bin/raftalloc down --directory {shlex.quote(str(directory))}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/company", description=__doc__)
    parser.add_argument(
        "directory",
        nargs="?",
        type=Path,
        default=Path("local/company"),
        help="a new directory for the cluster (default: %(default)s)",
    )
    directory = parser.parse_args().directory
    if directory.exists() and (directory.is_file() or any(directory.iterdir())):
        parser.error(f"{directory} is not empty; stop its cluster and delete it, or name another")
    asyncio.run(_start(directory.resolve()))


if __name__ == "__main__":
    main()
