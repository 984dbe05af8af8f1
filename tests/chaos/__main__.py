"""The command behind `scripts/chaos`; `--help` says the rest.

It ends with 1 where anything was lost, doubled, given beyond capacity, or did not come back, and keeps the data of such
a run; with 130 after Ctrl-C; with 6 where something of this machine stands in the way.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final

from raftalloc.cli.output import Exit
from raftalloc.cli.signals import run_until_signal
from raftalloc.errors import RaftallocError
from tests.chaos import etcd, power
from tests.chaos.faults import FAULTS
from tests.chaos.report import Report, table
from tests.chaos.runner import Plan, run
from tests.reporting import say, write

ROUNDS: Final = 20


def main() -> int:
    """Parse, run, report; the exit code."""
    arguments = _parse()
    report = Report(arguments.seed)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="chaos-", dir=arguments.directory)).resolve()
    try:
        ran = asyncio.run(run_until_signal(_course(arguments, directory, report)))
    except (RaftallocError, power.NoPowerDisk) as error:
        say(f"{error}; no verdict, the data is kept in {directory}")
        return int(Exit.LOCAL)
    write(arguments.json, report.plain())
    for line in table(report):
        say(line)
    if not ran and not report.checks:
        say(
            "stopped: the replicas have been ended, and what was acknowledged was not accounted for"
        )
        shutil.rmtree(directory)
        return int(Exit.INTERRUPTED)
    if report.violations:
        say(f"the data, with the log of each replica, is kept in {directory}")
        return int(Exit.FAILURE)
    shutil.rmtree(directory)
    return int(Exit.OK)


async def _course(arguments: argparse.Namespace, directory: Path, report: Report) -> bool:
    """True: to its end."""
    plan = Plan(
        arguments.faults.split(","),
        arguments.rounds,
        arguments.seed,
        arguments.agents,
        without_sync=arguments.without_sync,
        encrypted=arguments.encrypted,
    )
    await run(plan, directory, report, say)
    if arguments.etcd == "auto" and "kill" in plan.faults and etcd.on_path():
        # Our account is known, and stands whatever becomes of etcd.
        say(f"{len(report.violations)} violations; now etcd, in the same way")
        await etcd.beside(plan, directory, report, say)
    return True


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="chaos", description="A group of real processes under faults, and the full account."
    )
    parser.add_argument("--faults", default="kill", help=f"in turn, of {','.join(FAULTS)}")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"faults (default {ROUNDS})")
    parser.add_argument("--seed", type=int, default=1, help="of load and pauses (default 1)")
    parser.add_argument("--agents", type=int, default=40, help="at work (default 40)")
    parser.add_argument("--encrypted", action="store_true", help="turn on encryption at rest")
    parser.add_argument("--json", default="", metavar="FILE", help="the report; - is stdout")
    parser.add_argument(
        "--etcd", choices=("auto", "off"), default="auto", help="beside it, where it is on PATH"
    )
    parser.add_argument(
        "--directory", type=Path, default=Path("local"), help="where data is made (default local)"
    )
    parser.add_argument(
        "--without-sync",
        action="store_true",
        help="replicas whose fdatasync does nothing: a proof that --faults power can fail",
    )
    arguments = parser.parse_args()
    unknown = [name for name in arguments.faults.split(",") if name not in FAULTS]
    if unknown:
        parser.error(f"no fault is called {unknown[0]!r}; there are {', '.join(FAULTS)}")
    if arguments.rounds < 1 or arguments.agents < 1:
        parser.error("--rounds and --agents are at least 1")
    if "power" in arguments.faults.split(",") and power.why_not():
        parser.error(power.why_not())
    return arguments


if __name__ == "__main__":
    sys.exit(main())
