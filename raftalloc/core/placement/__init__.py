"""Choose the node, GPU devices and providers for a request.

A member takes all its node resources from one node, and each cluster-wide kind from one provider.

Start with `pipeline`, which places one member:

    pipeline       filter, score and select
    demand         the input: a member's requirements, compiled to columns
    free_capacity  the capacity visible to a decision, and the resulting placement
    best_fit       the compiled search for the default policy
    filters        node feasibility
    devices        fractional and whole GPUs
    pressure       nodes throttled by measured load
    topology       spread, affinity and anti-affinity
    label_counts   the allocations with a label on each node, for `topology`
    scorers        node costs for each policy
    fragmentation  GPU capacity unusable by the typical workload
    stranding      capacity unusable because another kind runs out first

Several members:

    gang           all-or-nothing placement
    roles          gangs whose members differ

The future:

    timeline       future free capacity
    lookahead      conflicts with reservations and planned starts
    reservations   rows that are free throughout a window
    windows        the times at which a reservation might fit
    at_risk        rows that could serve an unplaced reservation
    invariants     checks of the caches derived from reservations

Pools and external schedulers:

    pools          the providers and future nodes that pools offer
    packing        the size that an elastic pool needs
    external       allocations whose node another scheduler chooses

An end time of 0 means no end.

Placement never changes replicated state. The common path is a few NumPy passes over the fleet.

Terms:
    Supplier: A node or a provider.
    Eligible, feasible: An eligible node passes the filters that do not depend on usage. A feasible node passes
        all filters.
    Horizon: The first reservation start that leaves too little of a node for a demand.
    Managed, fixed: The autoscaler orders a managed node, and *retires* it to delete its machine. Other nodes
        are fixed.
    Spare node: An elastic pool's node that is empty, on order, or may still be ordered.
"""
