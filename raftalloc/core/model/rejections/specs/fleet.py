"""Rejections for nodes and pools."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    NODE_IN_USE,
    NODE_STATE,
    POOL_CHANGED,
    POOL_DEDICATED,
    POOL_EXISTS,
    POOL_IN_USE,
    UNKNOWN_NODE,
    UNKNOWN_POOL,
)
from raftalloc.core.model.rejections.spec import (
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=UNKNOWN_NODE,
        category="NOT_FOUND",
        meaning="No node or provider has this ID, or the node has no such GPU.",
        message="node or provider {subject} not found",
        remedy="check the ID with `raftalloc node list`, or register it",
        variants=(
            Variant(
                "gpu",
                "node {subject} has no GPU with this number",
                "use a number from the CARD column of `raftalloc node show`",
            ),
        ),
    ),
    RejectionSpec(
        code=NODE_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The node cannot be removed while it has allocations or reservations.",
        message="node {subject} still has {allocations} allocations and {reservations} reservations",
        remedy="drain the node first or force its removal",
    ),
    RejectionSpec(
        code=NODE_STATE,
        category="FAILED_PRECONDITION",
        meaning="The operation is not allowed while the node is cordoned, draining or lost.",
        message="node {subject} is not ready",
        remedy="uncordon the node or, if it is lost, wait for it to reconnect",
        variants=(
            Variant(
                "capacity",
                "node {subject} would have no resources",
                "add at least one resource, or cordon the node",
            ),
            Variant(
                "devices",
                "an allocated GPU of node {subject} would become another card",
                "register the node again after its GPU allocations end",
            ),
            Variant(
                "gpu",
                "the kubelet chooses the GPUs of node {subject}, so one cannot be cordoned or returned",
                "cordon the whole node, or remove the GPU from its device plugin",
            ),
            Variant(
                "stage",
                "node {subject} is being removed from its elastic pool",
                "raise the pool's minimum size to get another node",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_POOL,
        category="NOT_FOUND",
        meaning="No pool with this name is defined.",
        message="pool {subject} not found",
        remedy="check the name with `raftalloc pool list`, or run `raftalloc pool create`",
        variants=(
            Variant(
                "template",
                "pool {subject} is not elastic",
                "give it a node template and a maximum size with `raftalloc pool update`",
            ),
        ),
    ),
    RejectionSpec(
        code=POOL_EXISTS,
        category="ALREADY_EXISTS",
        meaning="A pool with this name is already defined.",
        message="pool {subject} already exists",
        remedy="use `raftalloc pool update`, or choose another name",
    ),
    RejectionSpec(
        code=POOL_CHANGED,
        category="ABORTED",
        meaning="The pool was changed after it was read.",
        message="pool {subject} was changed concurrently: it is at version {version}, not {given}",
        remedy="read the pool again and repeat the change",
    ),
    RejectionSpec(
        code=POOL_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The pool still has members, or requests or reservations that name it.",
        message="pool {subject} still has {nodes} nodes, {requests} requests waiting and {reservations} reservations",
        remedy="move or remove its nodes and providers, and cancel the rest",
        variants=(
            Variant(
                "template",
                "pool {subject} still has {nodes} nodes that the autoscaler ordered",
                "set its minimum and maximum to 0, and let `raftalloc autoscale` remove them",
            ),
            Variant(
                "max_nodes",
                "{reservations} reservations are waiting for new nodes of pool {subject}, "
                "and need a maximum of at least {nodes}",
                "keep that maximum and a template that fits them, or cancel them",
            ),
        ),
    ),
    RejectionSpec(
        code=POOL_DEDICATED,
        category="FAILED_PRECONDITION",
        meaning="The request could only be placed in a pool that is dedicated to other quotas.",
        message="pool {subject} is dedicated to other quotas, and nothing else can serve this request",
        remedy="use another pool, or add the quota with `raftalloc pool update --dedicated-to`",
    ),
)
