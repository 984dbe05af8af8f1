"""Compare budgets, reports and simulations with an independent ledger, over random work and prices.

The tool sends every write RPC of the protos to a real replica, around the end of a month or a clock
change, and restarts it. A new RPC needs a step in `tools/money/rpcs.py`, or the reason why it
cannot affect money.

    python -m tools.money --seeds 200        # fresh seeds; prints each that fails
    python -m tools.money --seed 37 --trace  # one seed, with its actions

A ledger in exact fractions, which uses none of the product's code, must agree with every budget,
`analyze cost`, `usage report` and `what-if`. After each step, every cost budget must have grown by
what its quota's bill has, apart from corrections, first prices, renewals and adjustments. No
booking, and no grant, resize or migration of work with a duration, may overspend a budget at the
prices known then. For spending from before a rolling budget, the ledger gives a range.

Prices are edited through the real CLI, manager, RPCs and set-up files. An import takes a small
made-up list in place of `genai-prices`.

    After an edit without a past date, apart from the very first prices: Every earlier day's bill,
        the currency and the bounds of the last closed month are identical.
    After a new price for something that a call does not use: That call, and the same call made
        again, cost what they did.
    After applying an export, or a file for the second time: The price list is unchanged, and
        `apply` reports no change.
    After an edit that the ledger refuses: The cluster refuses it too, and changes nothing.

A run of 30 or more seeds fails if it never sends one of those RPCs, or never uses a field of
`PricePatch` or `PriceImport`, a key of the file's `prices`, a manager's price method, or a `price`
command or one of its options. Draw a new one in `tools/money/edits.py`.
"""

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
    parser = argparse.ArgumentParser(
        prog=PROGRAM, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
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
