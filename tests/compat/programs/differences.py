"""The wanted differences from the previous release, and the check that there are no others."""

import pytest

from tests.compat.user import WORKING_TREE
from tools.support.releases import LATEST_RELEASE

WANTED = {
    "requires.loop_abandons_a_named_stream": ("Rejected", "an abandoned iterator gives way"),
    "requires.loop_abandons_a_stream_without_wait": ("Rejected", "an abandoned iterator gives way"),
    "requires.loop_takes_the_first_row": ("Rejected", "an abandoned iterator gives way"),
    "requires.loop_slices_each_stream": ("Rejected", "an abandoned iterator gives way"),
    "requires.loop_abandons_an_async_stream": ("Rejected", "an abandoned iterator gives way"),
    "requires.stream_is_retried_while_a_traceback_keeps_it": (
        "Rejected",
        "an abandoned iterator gives way",
    ),
    "other settings": ("embedded", "a manager refuses an embedded replica beside a cluster"),
    "used embedded data": ("embedded", "a manager refuses an embedded replica beside a cluster"),
    "acquire.acquire_reentered": ([1, 0], "a handle cannot be entered twice"),
    "acquire.acquire_shared_with_thread": ([1, 0], "a handle cannot be entered twice"),
    "acquire.array_outlasts_one_member": (
        ["TERMINATED"],
        "only a gang is cancelled for one member",
    ),
    "acquire.block_saves_after_wait_lost": (["TERMINATED"], "the block handles its loss"),
    "acquire.block_of_allocate_resources_is_terminated": ("ended", "every block reports its loss"),
    "jobs.loop_ends_after_a_termination": (
        "resumed from step 7\nended\n",
        "a termination gives 69",
    ),
    "jobs.exited_command_keeps_its_code_at_the_end_of_its_duration": (
        124,
        "leftover processes do not replace the command's code",
    ),
    "llm.stream_works_where_usage_is_forbidden": (
        "PermissionDeniedError",
        "any rejection of the option is resent",
    ),
    "llm.call_that_is_too_large_for_this_minute_is_retried": (
        "RateLimitError",
        "the SDK decides on the retry",
    ),
    "llm.polling_a_batch_leaves_the_rate": ("RateLimitError", "a look at a job needs no permit"),
    "llm.unretrieved_background_call_is_billed_its_estimate": (
        "the hold",
        "the rest of the hold is a commitment",
    ),
    "placement.request_for_several_members_may_leave": (
        ["UNSATISFIABLE", "NO_CAPACITY"],
        "a count above 1 is a placement of the request's own",
    ),
    "placement.request_for_a_model_leaves_only_if_it_must": (
        ["UNSATISFIABLE", ["head"]],
        "a model that this machine lacks is a placement of the request's own",
    ),
    "proxy.wrapped_call_through_the_proxy_is_billed_once": (
        0.04,
        "the wrapper leaves the bill to the proxy",
    ),
}
"""By program, its result in the previous release and the reason for the change. Each release empties this.

For example, `"jobs.job_is_quiet": ("", "run now names the allocation")`.
"""


def compare(previous, current, capsys, wanted=WANTED):
    """Print the wanted differences between two sets of results. Fail on any other, or on a stale entry."""
    faults = []
    for name, result in current.items():
        line = f"{name}: {previous[name]!r} in {LATEST_RELEASE}, now {result!r}"
        if name not in wanted:
            if previous[name] != result:
                faults.append(f"{line}; not listed as wanted")
            continue
        listed, reason = wanted[name]
        if previous[name] == listed != result:
            with capsys.disabled():
                print(f"\n{line}; wanted: {reason}")
        else:
            faults.append(f"{line}; wrongly listed as a change from {listed!r}")
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


def check(version, results, stated, capsys):
    """Assert that a version gave the stated results, apart from a release's wanted differences."""
    if version != WORKING_TREE:
        compare(results, stated, capsys)
    elif faults := [name for name in stated if results[name] != stated[name]]:
        lines = (f"{name}: {results[name]!r}, but should give {stated[name]!r}" for name in faults)
        pytest.fail("\n".join(lines), pytrace=False)
