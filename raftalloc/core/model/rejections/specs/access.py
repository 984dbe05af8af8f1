"""Rejections for roles, tokens and principals."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    LAST_ADMIN,
    PRINCIPAL_LIMIT,
    ROLE_IN_USE,
    UNKNOWN_BINDING,
    UNKNOWN_ROLE,
    UNKNOWN_TOKEN,
)
from raftalloc.core.model.rejections.spec import (
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=UNKNOWN_ROLE,
        category="NOT_FOUND",
        meaning="No role has this name.",
        message="role {subject} not found",
        remedy="check the name with `raftalloc auth role list`",
    ),
    RejectionSpec(
        code=UNKNOWN_BINDING,
        category="NOT_FOUND",
        meaning="The principal has no matching binding.",
        message="principal {subject} has no such binding",
        remedy="check its bindings with `raftalloc auth list`",
    ),
    RejectionSpec(
        code=UNKNOWN_TOKEN,
        category="NOT_FOUND",
        meaning="No bearer token has this ID.",
        message="token {subject} not found",
        remedy="check the ID with `raftalloc auth token list`",
    ),
    RejectionSpec(
        code=ROLE_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The role is bound to a principal, or is the default role.",
        message="role {subject} is still bound or is the default role",
        remedy="remove its bindings, or choose another default role",
        variants=(
            Variant(
                "role.name",
                "the built-in role {subject} is in use, so a custom role cannot replace it",
                "choose another name",
            ),
        ),
    ),
    RejectionSpec(
        code=LAST_ADMIN,
        category="FAILED_PRECONDITION",
        meaning="The change would leave the cluster without an administrator.",
        message="{subject} is the last administrator",
        remedy="bind the role admin to another principal first",
    ),
    RejectionSpec(
        code=PRINCIPAL_LIMIT,
        category="RESOURCE_EXHAUSTED",
        meaning="The caller has reached its own limit on sessions, keys or pending requests.",
        message="this principal has reached its limit of {limit} {subject}",
        remedy="wait for some to end, or raise the limit with `raftalloc auth limit`",
    ),
)
