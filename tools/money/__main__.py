"""Compare budgets, reports and simulations with an independent ledger, over random work and prices."""

import argparse
import sys
import traceback
from collections import Counter
from time import process_time

from tools.money.checks import Mismatch
from tools.money.routes import find_undrawn
from tools.money.rpcs import find_unsent
from tools.money.workload import run_seed
from tools.support.seeds import fresh_seed

PROGRAM = "python -m tools.money"
COVERING_SEEDS = 30
"""So many seeds must send every write RPC, and use every route to the prices."""


def _print(line: object) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument(
        "--seed", type=int, default=fresh_seed(), help="the first seed (default: random)"
    )
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    parser.add_argument("--trace", action="store_true", help="print every action")
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    seeds = range(options.seed, options.seed + options.seeds)
    _print(f"starting at seed {seeds[0]}")
    counts = Counter[str]()
    failed = 0
    for seed in seeds:
        try:
            counts += run_seed(seed, _print) if options.trace else run_seed(seed)
        except Exception as error:  # noqa: BLE001 - the other seeds still run
            failed += 1
            problem = error if isinstance(error, Mismatch) else traceback.format_exc()
            _print(f"{PROGRAM} --seed {seed} --trace\n  {problem}")
    _print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    _print(f"seeds {seeds[0]} to {seeds[-1]}: {failed} failed, {process_time():.0f} s of CPU")
    undrawn = find_unsent(counts) + find_undrawn(counts) if len(seeds) >= COVERING_SEEDS else []
    if undrawn:
        _print(f"never drawn: {', '.join(undrawn)}")
    return 1 if failed or undrawn else 0


if __name__ == "__main__":
    sys.exit(main())
