"""The wanted differences from the previous release, the known faults, and the check that there are no others."""

import pytest

from tests.compat.user import WORKING_TREE
from tools.support.releases import LATEST_RELEASE

BESIDE = " beside a neighbour"
"""Ends the name of a program's second run. An entry with it covers only that run, and one without covers both."""
_GOES_ON = "an iterator gives way only in a deadlock"
_PRICE_KEPT = (2, "an unchanged set-up file keeps a dated price")
_CANCELLED = (
    ["worked without the grant", "TERMINATED"],
    "only a loss that wakes the block spares it",
)
_NOT_ITS_MEMORY = "a card is withheld only for what appeared during the lost grant"

WANTED = {
    f"cards.card_returns_after_its_holder_has_left{BESIDE}": (
        dict.fromkeys(["duration", "termination", "lease", "preemption"], "not granted"),
        _NOT_ITS_MEMORY,
    ),
    "cards.card_with_unlisted_memory_returns": ("not granted", _NOT_ITS_MEMORY),
    "cards.lost_share_returns_beside_a_large_one": ("not granted", _NOT_ITS_MEMORY),
    "budgets.reservation_must_fit_the_budget": (True, "a reservation spends cost budgets"),
    "cards.worker_that_keeps_its_memory_acquires_again": (
        dict.fromkeys(["duration", "termination", "preemption"], "not granted"),
        "the process that lost a card may have it again",
    ),
    "requires.loop_saves_each_row_beside_a_busy_service": ("Rejected", _GOES_ON),
    "requires.loop_puts_off_a_row_while_a_rival_holds": ("Rejected", _GOES_ON),
    "requires.loop_repeats_a_short_wait": ("Rejected", _GOES_ON),
    "requires.loop_falls_back_to_a_slow_path": ("Rejected", _GOES_ON),
    "losses.gather_with_a_watcher_is_cancelled": _CANCELLED,
    "losses.task_group_with_a_watcher_is_cancelled": _CANCELLED,
    "losses.anyio_task_group_with_a_watcher_is_cancelled": _CANCELLED,
    "losses.wait_for_all_with_a_watcher_is_cancelled": _CANCELLED,
    "setup_files.unchanged_file_keeps_a_dated_price": _PRICE_KEPT,
    "setup_files.restart_keeps_a_dated_price": _PRICE_KEPT,
    "setup_files.apply_command_keeps_a_dated_price": _PRICE_KEPT,
    "budgets.team_with_a_budget_is_served_beside_a_limited_one": (
        "UNKNOWN_RATE_LIMIT",
        "a limit affects only its own callers",
    ),
    "jobs.job_of_a_misspelt_type_runs_with_a_warning": (
        [0, "ran\n", False],
        "run names the closest budget",
    ),
    "workers.terminated_pool_is_billed": ("estimated", "a response waits for its report"),
    "prices.billed_currency_is_fixed": (["EUR", 2], "only a correction relabels a closed bill"),
    "prices.removed_price_keeps_its_bill": (0, "a price ends from now"),
    "prices.late_price_leaves_the_past": (2, "only a cluster's first prices cover its past"),
}
"""By program, its result in the previous release and the reason for the change. Each release empties this.

For example, `"jobs.job_is_quiet": ("", "run now names the allocation")`.
"""

KNOWN_FAULTS = {}
"""By program, the wrong result that the working tree gives, and the fault. A fix must remove the entry."""


def find_entry(table, name):
    return table.get(name) or table.get(name.removesuffix(BESIDE))


def compare(previous, current, capsys, wanted=WANTED):
    """Print the wanted differences between two sets of results. Fail on any other, or on a stale entry."""
    faults = []
    for name, result in current.items():
        line = f"{name}: {previous[name]!r} in {LATEST_RELEASE}, now {result!r}"
        if not (entry := find_entry(wanted, name)):
            if previous[name] != result:
                faults.append(f"{line}; not listed as wanted")
            continue
        listed, reason = entry
        if previous[name] == listed != result:
            with capsys.disabled():
                print(f"\n{line}; wanted: {reason}")
        else:
            faults.append(f"{line}; wrongly listed as a change from {listed!r}")
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


def check(version, results, stated, capsys, known_faults=KNOWN_FAULTS):
    """Assert that a version gave the stated results, apart from wanted differences and known faults."""
    if version != WORKING_TREE:
        compare(results, stated, capsys)
        return
    lines = []
    for name, right in stated.items():
        result = results[name]
        if not (entry := find_entry(known_faults, name)):
            if result != right:
                lines.append(f"{name}: {result!r}, but should give {right!r}")
        elif result == right:
            lines.append(f"{name} is fixed; move its entry from KNOWN_FAULTS to WANTED")
        elif result != entry[0]:
            lines.append(f"{name}: {result!r}, but its known fault gives {entry[0]!r}")
    if lines:
        pytest.fail("\n".join(lines), pytrace=False)
