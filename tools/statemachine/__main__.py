"""Run random commands on the state machine, beside a twin that is restored from snapshots.

The tool mixes every command on three crowded nodes. A twin, restored from a snapshot every few
entries, must decide identically. Each seed also checks that:

- under the newest rules, no binding loses its quota, and no call escapes the token budgets or the
  allowed models;
- under those rules, the exported set-up gives an empty cluster the same records;
- days of reservations, resizes, drains and scheduled prices overspend no budget, and daily cost
  budgets equal the bill.

    python -m tools.statemachine --commands 250000 --jobs 2   # 500 fresh seeds; prints each that fails
    python -m tools.statemachine --seed 37 --trace            # one seed, with its entries and events

Seeds change meaning with the generator, so record each finding as a directed test. Rules version 1
has one known divergence, which the tool reports as `ReleasedDivergence`.
"""

import argparse
import sys

from raftalloc.cli.output import Exit
from tools.statemachine.replicas import COMMANDS_PER_SEED
from tools.statemachine.runner import PROGRAM, try_seeds
from tools.support.seeds import fresh_seed


def _print(line: object) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog=PROGRAM, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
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
    parser.add_argument("--jobs", type=int, default=1, help="parallel seeds (default: 1)")
    options = parser.parse_args()
    if options.commands < 1:
        parser.error("--commands must be at least 1")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    seeds = range(options.seed, options.seed - (-options.commands // COMMANDS_PER_SEED))
    _print(f"starting at seed {seeds[0]}")
    finished = passed = failed = 0
    cpu_seconds = 0.0
    try:
        for result in try_seeds(seeds, options.jobs, with_trace=options.trace):
            finished += 1
            passed += result.commands
            failed += result.has_failed
            cpu_seconds += result.cpu_seconds
            for line in result.lines:
                _print(line)
    except KeyboardInterrupt:
        last = seeds[0] + finished - 1
        _print(f"interrupted: seeds {seeds[0]} to {last} ran, and {failed} failed")
        return int(Exit.INTERRUPTED)
    _print(
        f"seeds {seeds[0]} to {seeds[-1]}: {passed:,} commands passed, {failed} seeds failed, "
        f"{cpu_seconds:.0f} s of CPU"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
