"""Rejections for requests that the fleet cannot place."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    HELD_FOR,
    NO_CAPACITY,
    NODE_THROTTLED,
    TERMS,
    UNKNOWN_KIND,
    UNSATISFIABLE,
    WRONG_SCOPE,
)
from raftalloc.core.model.rejections.spec import (
    CUSTOM_KIND,
    GPU_MEMORY,
    NO_GPU,
    NO_MATCH,
    NO_NODE,
    NO_PROVIDER,
    PLANNED,
    RESIZE,
    RESIZE_GPU,
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=NO_CAPACITY,
        category="RESOURCE_EXHAUSTED",
        meaning="There is not enough free capacity for the request at present.",
        message="not enough {kind}: {asked} requested, {availability}",
        remedy="request less or add capacity",
        waiting_helps=True,
        variants=(
            Variant(
                TERMS,
                "no node has the attribute {subject}",
                "register nodes with this attribute or use a different one",
            ),
            Variant(GPU_MEMORY, "no eligible GPU has {size} of memory free"),
            Variant(
                "gpu_models",
                (
                    "not enough free GPU capacity on matching devices: {asked} requested, at most "
                    "{free_most} available on one node"
                ),
                "allow more models in `gpu_models` or request less",
            ),
            Variant(
                "resources",
                "no eligible node can currently fit the whole request ({nodes_ready} nodes checked)",
            ),
            Variant(
                "count",
                (
                    "not enough capacity to start all {members} gang members together; {nodes_able}"
                    " nodes could fit at least one"
                ),
                "submit without `gang` so that members can start separately",
            ),
            Variant(
                "priority",
                "the free capacity is held for a migration or reservation that is waiting for it",
                "wait, or retry after that has been placed",
            ),
            Variant(
                HELD_FOR,
                "the free capacity is held for pending request {request}",
                "retry after that request has started",
            ),
            Variant(
                PLANNED,
                "the free capacity is held for pending request {request}, which is planned to start in {starts_in_ms}",
                "request a duration that ends before then",
            ),
            Variant(
                "duration_ms",
                (
                    "capacity is free on {nodes_able} nodes, but a reservation, maintenance or a planned "
                    "start needs it before this request would end"
                ),
                "set a duration that ends before then",
            ),
            Variant(
                "nodes",
                "not enough nodes are free throughout the window: {members} requested, {nodes_able} free",
                "reserve less, or choose another time",
            ),
            Variant(
                "name",
                "cannot change the reservation in place: other work or reservations need the {subject}",
                "add less, or book a second reservation",
            ),
            Variant(
                "start_ms",
                "waiting requests of a higher priority need the capacity during this window",
                "give it a priority as high as theirs, or try again once they have run",
            ),
            Variant(
                "extension_ms",
                "cannot extend the allocation: an upcoming reservation needs its {kind} ({asked})",
                "request a shorter extension",
            ),
            Variant(
                RESIZE,
                "not enough {kind} to resize in place: {asked} more requested, {free_most} free",
                "request less, or migrate the allocation to a node with more free capacity first",
            ),
            Variant(
                RESIZE_GPU,
                "not enough free capacity on matching devices to resize in place to {asked}",
                "request less, or migrate the allocation to a node with more free GPUs first",
            ),
        ),
    ),
    RejectionSpec(
        code=UNSATISFIABLE,
        category="FAILED_PRECONDITION",
        meaning="The request would not fit even if the fleet were idle.",
        message="no {supplier} has enough {kind} capacity: {asked} requested, the largest has {largest}",
        remedy="request less or register a larger node or provider",
        variants=(
            Variant(
                "reservation",
                "the reservation has no {subject}, and drawing it would bypass your quota's limits or budgets",
                "request it separately, without the reservation",
            ),
            Variant(
                NO_NODE,
                "no node with {kind} is registered",
                "run `raftalloc agent` on a machine, or `raftalloc node register NAME KIND=AMOUNT`; "
                "in Python, call `start_resource_tracking()`",
            ),
            Variant(
                NO_GPU,
                "no node with a GPU is registered",
                "run `raftalloc agent` on a machine that has one, or `raftalloc node register NAME --gpu MODEL:COUNT`",
            ),
            Variant(
                CUSTOM_KIND,
                "no node or provider that the request may use offers {kind}",
                "run `raftalloc node register NAME KIND=AMOUNT`, with `--provider` for a provider",
            ),
            Variant(
                NO_PROVIDER,
                "no provider of {kind} is registered",
                "run `raftalloc node register NAME KIND=AMOUNT --provider`",
            ),
            Variant(
                "constraints",
                (
                    "no node that satisfies the constraints has enough {kind} capacity: {asked} "
                    "requested, the largest has {largest} ({nodes_matching} nodes checked)"
                ),
                "relax the constraints or request less",
            ),
            Variant(
                "provider",
                "no provider that the request allows has enough {kind}: {asked} requested, the largest has {largest}",
                "request less, or change the provider or constraints; see `raftalloc node list --providers`",
            ),
            Variant(
                "terms.providers",
                "{subject} is not a provider of any requested kind",
                "see `raftalloc node list --providers`",
            ),
            Variant(
                "reservation_id.provider",
                "the reservation is on provider {subject}, which the request does not allow",
                "submit it without the reservation; a reservation cannot choose its provider, so give each "
                "provider a subtype, such as `db_connections.postgresql`, and reserve that",
            ),
            Variant(
                "reservation.reserved_nodes",
                "the reservation is on another machine: {reserved_nodes}",
                "run the work there, or reserve this machine with `-c hostname=NAME`",
            ),
            Variant(
                "constraints.reserved_nodes",
                "the reservation is on {reserved_nodes}, which the request's constraints or pool rule out",
                "remove that condition, or submit it without the reservation",
            ),
            Variant(
                "constraints" + NO_MATCH,
                "no node satisfies the constraints",
                "remove or relax a constraint; beside node resources, choose a provider with the option `provider`",
            ),
            Variant(
                "gpu_models",
                "no node has enough matching GPUs: {asked} requested, at most {largest} on one node",
                "allow more models in `gpu_models` or request fewer GPUs",
            ),
            Variant(
                GPU_MEMORY,
                "no eligible GPU is known to have {size} of memory; the largest has {card}",
                "request less, or whole GPUs",
            ),
            Variant(
                GPU_MEMORY + NO_MATCH,
                "no eligible GPU is known to have {size} of memory",
                "register a node with GPUs and the attribute gpu.memory_gb",
            ),
            Variant(
                "gpu_models" + NO_MATCH,
                "no eligible node has a GPU of a requested model",
                "allow another model; `raftalloc node list` shows the registered models",
            ),
            Variant(
                "pool",
                "pool {subject} has no nodes",
                "omit the pool, or use one that appears in a node's `pool` attribute",
            ),
            Variant(
                "nodes",
                "not enough nodes: {members} requested, {members_possible} match and are large enough",
                "reserve fewer nodes, relax the pool or constraints, or add nodes",
            ),
            Variant(
                "tolerations",
                (
                    "every matching node has a taint that the request does not tolerate "
                    "({nodes_matching} nodes checked)"
                ),
                "add a toleration or register a node without the taint",
            ),
            Variant(
                "count",
                "gang is too large: {members} members requested, the fleet can fit at most {members_possible}",
                "request a smaller gang or add capacity",
            ),
            Variant(
                "resources",
                "no single node has the capacity for all requested resources ({nodes_matching} nodes checked)",
                "split the request, or register a node that has all of these resources",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_KIND,
        category="FAILED_PRECONDITION",
        meaning="The request names a resource kind that is not registered.",
        message="no node or provider offers the resource kind {subject}",
        remedy="check the spelling, or register a node or provider that offers it",
    ),
    RejectionSpec(
        code=WRONG_SCOPE,
        category="FAILED_PRECONDITION",
        meaning="A node was used where a provider is required, or the reverse.",
        message="{subject} can only be offered by a {supplier}",
        remedy=(
            "register db_connections, query_capacity and api_quota on providers, and all "
            "other resources on nodes; a provider can also offer a subtype of cache, such as cache.redis"
        ),
        variants=(
            Variant(
                CUSTOM_KIND,
                "{subject} cannot be on both nodes and providers, and is already on the other",
                "use another name, or first remove it from its suppliers, quotas and prices",
            ),
            Variant(
                "provider",
                "{subject} is already registered and cannot change between node and provider",
                "keep its current type, or remove it and register it again",
            ),
            Variant(
                "node_id",
                "{subject} is a provider; only nodes can report load",
                "use the ID of a node",
            ),
        ),
    ),
    RejectionSpec(
        code=NODE_THROTTLED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request needs a node whose measured CPU or memory use exceeded its threshold.",
        message="node {subject} has capacity but is throttled: its measured CPU use exceeded {threshold}%",
        remedy="try again when the load has fallen, use critical priority or raise the threshold",
        waiting_helps=True,
        variants=(
            Variant(
                "memory_threshold",
                "node {subject} has capacity but is throttled: its measured memory use exceeded {threshold}%",
            ),
        ),
    ),
)
