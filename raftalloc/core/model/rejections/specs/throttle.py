"""Rejections for rate limits."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    CALLER_AGENT,
    COST_EXCEEDS_BURST,
    HOLDER,
    NO_RATE_GRANTED,
    PRICES_CHANGED,
    RATE_LIMIT_CHANGED,
    STALE_DRAW,
    THROTTLE_FULL,
    UNKNOWN_RATE_LIMIT,
)
from raftalloc.core.model.rejections.spec import (
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=UNKNOWN_RATE_LIMIT,
        category="NOT_FOUND",
        meaning="The rate limit does not exist, or none applies to the caller.",
        message="rate limit {subject} does not exist",
        remedy="check the name with `raftalloc limit list`, or create it with `raftalloc limit set`",
        variants=(
            Variant(
                "caller.name",
                "no limit or budget covers this team's calls to {subject} "
                "(a budget is enough only while {subject} has no limits)",
            ),
        ),
    ),
    RejectionSpec(
        code=COST_EXCEEDS_BURST,
        category="FAILED_PRECONDITION",
        meaning="The call costs more than a rate limit can ever admit at once.",
        message="a cost of {cost} {subject} exceeds the burst of {burst}",
        remedy="split the call or raise the limit's burst",
    ),
    RejectionSpec(
        code=NO_RATE_GRANTED,
        category="FAILED_PRECONDITION",
        meaning="The allocation holds no rate for the provider, or the provider is ambiguous.",
        message="allocation {id} holds no api_quota or query_capacity",
        remedy="request one of them, or use a rate limiter without an allocation",
        variants=(
            Variant(
                "caller.name",
                "allocation {id} holds rates for: {subject}",
                "name one of these providers",
            ),
        ),
    ),
    RejectionSpec(
        code=PRICES_CHANGED,
        category="ABORTED",
        meaning="The price list was changed after it was read.",
        message="the price list was changed concurrently",
        remedy="read the prices again and repeat the change",
    ),
    RejectionSpec(
        code=RATE_LIMIT_CHANGED,
        category="ABORTED",
        meaning="The rate limit was changed after it was read.",
        message="the rate limit was changed concurrently",
        remedy="read the limit again and repeat the change",
    ),
    RejectionSpec(
        code=STALE_DRAW,
        category="ABORTED",
        meaning="A later draw by the same holder has already been applied.",
        message="a later draw by holder {subject} has already been applied",
        remedy="send one draw at a time per holder, with increasing sequence numbers",
    ),
    RejectionSpec(
        code=THROTTLE_FULL,
        category="RESOURCE_EXHAUSTED",
        meaning="There are too many rate limits, or too many limiters, permits or agents with buckets on one provider.",
        message="cannot add a rate limit for {subject}: the cluster already has {limit}",
        remedy="delete unused limits, or set one for all agents of a quota with `--each-agent`",
        variants=(
            Variant(
                HOLDER,
                "{subject} already has {limit} active limiters and recent permits",
                "retry in a few seconds, and share one limiter among many calls",
            ),
            Variant(
                CALLER_AGENT,
                "{subject} already has buckets for {limit} agents",
                "retry once idle agents' buckets have refilled, and use stable agent IDs",
            ),
        ),
    ),
)
