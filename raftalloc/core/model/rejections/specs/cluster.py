"""Rejections for cluster limits, idempotency keys and rules versions."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    KEY_EXPIRED,
    KEY_REUSED,
    KEYS_EXHAUSTED,
    LIMIT_REACHED,
    RULES_UNKNOWN,
    SCHEDULING_PAUSED,
)
from raftalloc.core.model.rejections.spec import (
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=LIMIT_REACHED,
        category="RESOURCE_EXHAUSTED",
        meaning="A built-in limit, such as the number of nodes, quotas or sessions, would be exceeded.",
        message="system limit reached for {subject}: the maximum is {limit}",
        remedy="remove unused entries and try again",
        variants=(
            Variant(
                "parent",
                "the quota tree would be too deep: the maximum depth is {limit}",
                "choose a parent closer to the root",
            ),
            Variant(
                "wait_ms",
                "the queue is full: the limit is {limit} requests",
                "try again later or cancel pending requests",
            ),
            Variant(
                "session",
                "too many client sessions: the limit is {limit}",
                "reuse existing clients, or try again after idle sessions expire",
            ),
        ),
    ),
    RejectionSpec(
        code=KEY_EXPIRED,
        category="FAILED_PRECONDITION",
        meaning="The idempotency key or session has expired, so the original result is unavailable.",
        message="the idempotency record for this request has expired; any earlier result is no longer stored",
        remedy="list the agent's allocations to see whether the request succeeded, then use a new session or key",
    ),
    RejectionSpec(
        code=KEY_REUSED,
        category="ALREADY_EXISTS",
        meaning="The idempotency key, sequence number or budget token was used for a different request.",
        message="this idempotency key or sequence number was already used for a different request",
        remedy="use a new key or sequence number for each request",
        variants=(
            Variant(
                "token",
                "this token is already in use",
                "use a new token for each delegation",
            ),
        ),
    ),
    RejectionSpec(
        code=KEYS_EXHAUSTED,
        category="RESOURCE_EXHAUSTED",
        meaning="The cluster cannot store any more idempotency keys.",
        message="too many idempotency keys in use: the limit is {limit}",
        remedy="use sessions instead of idempotency keys",
    ),
    RejectionSpec(
        code=RULES_UNKNOWN,
        category="FAILED_PRECONDITION",
        meaning="A feature needs newer rules, or the requested rules version is outdated or unsupported.",
        message="cannot switch to rules version {subject}: the cluster uses version {now}",
        remedy="choose a newer version that every replica supports",
    ),
    RejectionSpec(
        code=SCHEDULING_PAUSED,
        category="FAILED_PRECONDITION",
        meaning="The cluster is in recovery mode, and grants, books and moves nothing.",
        message="scheduling has been paused for recovery since log index {subject}",
        remedy="try again after an operator has run `raftalloc admin resume`",
    ),
)
