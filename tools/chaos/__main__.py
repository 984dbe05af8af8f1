"""Inject faults into real replicas, and check what clients saw.

It exits with 1 on a violation, and then keeps the data directories, logs and `history.sqlite`; with
6 if this machine cannot run it; with 130 on Ctrl-C.

Faults are injected one at a time, once all replicas are current. The seed fixes the jobs and the
faults' parameters, but not their timing.

    ./scripts/chaos --faults kill,pause,restart --rounds 30 --seed 7 --json report.json
    sudo ./scripts/chaos --faults mixed --rounds 100 --replicas 5
    ./scripts/chaos --faults upgrade
    sudo ./scripts/chaos --soak

Faults
------

`tools/chaos/faults.py` describes the faults. `mixed` stands for all but `upgrade`, a rolling
upgrade from the previous release. A fault that the machine cannot inject is skipped, or fails the
run if `CI=true`.

Network and disk faults need root. They are confined to network namespaces and a loop-mounted file
system.

Checks
------

`tools/chaos/checks.py` lists all checks. `--bugs NAME,...` plants a bug in the replicas, and the
run must then fail.

Report
------

    `gap`: From the fault to the first acknowledged write sent after it, probed every 10 ms or 3% of
        the time so far. For `disk-full`, from the replica's exit; for `certificates`, from the
        expiry; for `slow-leader-disk`, until another replica serves.
    `downtime`: The sum of intervals over 0.25 s without an acknowledged write, until all replicas
        catch up; at least the gap.
    `slowest`: The longest write.
    `back`: From the end of the fault until all replicas have caught up.
    `failed_calls`: Calls that raised an error or had an unknown outcome.
    `availability`: The fraction of all calls that were answered, in the JSON report.
    `faults_per_month`: 259.2 s, the downtime that 99.99% allows in 30 days, divided by the mean
        downtime.

The `failovers` row covers the faults that take the leader away from a running majority.

Soak
----

`--soak [MINUTES]` adds 100,000 grants a minute, for 45 minutes by default. A soak of 20 minutes or
more fails if it misses that rate, or if memory, disk use or latency keep growing.
`tools/chaos/soak.py` has the thresholds.
"""

import argparse
import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.cli.output import Exit
from raftalloc.cli.signals import run_until_signal
from raftalloc.errors import RaftallocError
from tools.chaos import etcd, power
from tools.chaos.faults import CLIENTS, FAULTS, GROUPS, RESTART_ALL
from tools.chaos.injection.planted_bugs import BUGS
from tools.chaos.links import Links
from tools.chaos.plan import Plan
from tools.chaos.report import Report, table
from tools.chaos.runner import run
from tools.support.namespaces import Network
from tools.support.reporting import say, write
from tools.support.seeds import fresh_seed

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

ROUNDS: Final = 20
AGENTS: Final = 40
SOAK_AGENTS: Final = 10
SOAK_MINUTES: Final = 45.0
SOAK_FAULTS: Final = [name for name in FAULTS if name not in RESTART_ALL]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    arguments = parse(argv)
    report = Report(arguments.seed)
    report.skipped = {
        name: why for name in arguments.faults if (why := FAULTS[name].unavailable_reason())
    }
    for name, why in report.skipped.items():
        say(f"skipping {name}: {why}")
    faults = [name for name in arguments.faults if name not in report.skipped]
    if not faults or (report.skipped and os.environ.get("CI") == "true"):
        say("CI must not skip a fault" if faults else "no fault is left to inject")
        return int(Exit.LOCAL)
    say(f"seed {arguments.seed}")
    plan = Plan(
        faults,
        arguments.rounds,
        arguments.seed,
        arguments.agents,
        replicas=arguments.replicas,
        bugs=arguments.bugs,
        soak_seconds=(arguments.soak or 0) * 60,
    )
    arguments.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="chaos-", dir=arguments.directory)).resolve()
    try:
        with _connected(plan) as links:
            work = _run_all(plan, directory, report, links, with_etcd=arguments.etcd == "auto")
            ran = asyncio.run(run_until_signal(work))
    except (RaftallocError, power.NoPowerDisk) as error:
        say(f"{error}; no verdict, the data is kept in {directory}")
        return int(Exit.LOCAL)
    write(arguments.json, report.to_json())
    for line in table(report):
        say(line)
    if not ran and not report.checks:
        say("interrupted: the replicas were stopped, and the history was not checked")
        shutil.rmtree(directory)
        return int(Exit.INTERRUPTED)
    if report.violations:
        say(f"the data, the replicas' logs and history.sqlite are kept in {directory}")
        return int(Exit.FAILURE)
    shutil.rmtree(directory)
    return int(Exit.OK)


@contextlib.contextmanager
def _connected(plan: Plan) -> Iterator[Links | None]:
    """Create the hosts if a fault needs them, and move to the clients' before gRPC starts its threads."""
    if not any(FAULTS[name].needs_network for name in plan.faults):
        yield None
        return
    with Network(*plan.replica_ids, CLIENTS) as network:
        network[CLIENTS].enter()
        with contextlib.closing(Links(network, plan.seed)) as links:
            yield links


async def _run_all(
    plan: Plan, directory: Path, report: Report, links: Links | None, *, with_etcd: bool
) -> bool:
    await run(plan, directory, report, say, links)
    is_comparable = set(plan.faults) == {"kill"} and plan.replicas == 3 and not plan.soak_seconds
    if with_etcd and is_comparable and etcd.on_path():
        say(f"{len(report.violations)} violations; now etcd, in the same way")
        await etcd.measure_baseline(plan, directory, report, say)
    return True


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line, with `faults` and `bugs` as lists of names."""
    parser = argparse.ArgumentParser(
        prog="chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--faults", help=f"used in turn (default kill): {', '.join([*FAULTS, *GROUPS])}")
    add("--rounds", type=int, default=ROUNDS, help=f"number of faults (default {ROUNDS})")
    add("--replicas", type=int, choices=(1, 3, 5), default=3, help="cluster size (default 3)")
    add(
        "--seed",
        type=int,
        default=fresh_seed(),
        help="seed of the load and faults (default random)",
    )
    add("--agents", type=int, help=f"demo agents (default {AGENTS}; {SOAK_AGENTS} in a soak)")
    add(
        "--soak",
        type=float,
        nargs="?",
        const=SOAK_MINUTES,
        metavar="MINUTES",
        help=f"add 100,000 grants a minute and report resource trends (default {SOAK_MINUTES:g} minutes)",
    )
    add("--bugs", default="", help=f"plant bugs that the checker must find: {', '.join(BUGS)}")
    add("--without-sync", action="store_true", help="the same as --bugs no-sync")
    add("--json", default="", metavar="FILE", help="write the report; - is stdout")
    add(
        "--etcd",
        choices=("auto", "off"),
        default="auto",
        help="after a run of only leader kills on three replicas, measure etcd if it is on PATH",
    )
    add("--directory", type=Path, default=Path("local"), help="data directory (default local)")
    arguments = parser.parse_args(argv)
    is_soak = arguments.soak is not None
    if arguments.agents is None:
        arguments.agents = SOAK_AGENTS if is_soak else AGENTS
    default = SOAK_FAULTS if is_soak else ["kill"]
    names = default if arguments.faults is None else arguments.faults.split(",")
    arguments.faults = [each for name in names for each in GROUPS.get(name, [name])]
    arguments.bugs = [
        *filter(None, arguments.bugs.split(",")),
        *["no-sync"] * arguments.without_sync,
    ]
    for option, known in (("faults", [*FAULTS, *GROUPS]), ("bugs", BUGS)):
        if unknown := [name for name in getattr(arguments, option) if name not in known]:
            parser.error(f"--{option}: {unknown[0]!r} is unknown; choose from {', '.join(known)}")
    if arguments.replicas == 1 and not set(arguments.faults) <= set(GROUPS["stall"]):
        parser.error("--replicas 1 has no failover; use it with --faults stall")
    if arguments.rounds < 1 or arguments.agents < 1:
        parser.error("--rounds and --agents must be at least 1")
    if is_soak and not 1 <= arguments.soak <= 24 * 60:
        parser.error("--soak must be from 1 to 1440 minutes")
    if is_soak and (restarting := [name for name in arguments.faults if name in RESTART_ALL]):
        parser.error(f"--soak keeps one replica running, so it cannot inject {restarting[0]}")
    return arguments


if __name__ == "__main__":
    sys.exit(main())
