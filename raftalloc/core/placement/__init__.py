"""Choose the node, GPU devices and providers for a request.

A request consists of one or more *members*. A member takes all its node resources from one node,
and each cluster-wide kind from one *provider*. Nodes and providers are both *suppliers*. In the
fleet's arrays, each supplier has a *row* and each resource kind a *column*.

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

A *planned start* is a future start for which a pending request has capacity kept. A *claim* is one that
relies on the capacity of preemption victims. An end time of 0 means no end.

The `state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding
as released. `work.spend` and `work.counted` let a long computation pause, and affect no decision.

Placement never changes replicated state. The common path is a few NumPy passes over the fleet.
"""
