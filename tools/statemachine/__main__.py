"""Run random commands on the state machine, beside a twin that is restored from snapshots."""

from __future__ import annotations

import argparse
import signal
import sys
import time
import traceback

from raftalloc.cli.output import Exit
from raftalloc.core.fastpath.kernel import KERNEL
from tools.statemachine.replicas import COMMANDS_PER_SEED, run_seed
from tools.support.seeds import fresh_seed

PROGRAM = "python -m tools.statemachine"
SEED_CPU_S = 20
"""CPU time after which a seed counts as hung. Most take under a second."""


def _on_timeout(*_: object) -> None:
    raise TimeoutError(f"the seed did not finish in {SEED_CPU_S} CPU seconds")


def _print(line: object) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument(
        "--seed", type=int, default=fresh_seed(), help="the first seed (default: random)"
    )
    parser.add_argument(
        "--commands",
        type=int,
        default=1,
        help=f"run enough seeds for this many commands, at {COMMANDS_PER_SEED} each (default: one seed)",
    )
    parser.add_argument("--trace", action="store_true", help="print every entry and event")
    options = parser.parse_args()
    if options.commands < 1:
        parser.error("--commands must be at least 1")
    KERNEL.load()
    signal.signal(signal.SIGVTALRM, _on_timeout)
    seeds = range(options.seed, options.seed - (-options.commands // COMMANDS_PER_SEED))
    _print(f"starting at seed {seeds[0]}")
    passed = failed = 0
    for seed in seeds:
        trace: list[object] = []
        signal.setitimer(signal.ITIMER_VIRTUAL, SEED_CPU_S)
        try:
            passed += run_seed(seed, trace)
        except KeyboardInterrupt:
            _print(f"interrupted: seeds {seeds[0]} to {seed - 1} ran, and {failed} failed")
            return int(Exit.INTERRUPTED)
        except Exception:  # noqa: BLE001 - any exception would stop a replica
            failed += 1
            _print(f"{traceback.format_exc(-4)}Reproduce with: {PROGRAM} --seed {seed} --trace")
        for line in trace if options.trace else ():
            _print(line)
    _print(
        f"seeds {seeds[0]} to {seeds[-1]}: {passed:,} commands passed, {failed} seeds failed, "
        f"{time.process_time():.0f} s of CPU"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
