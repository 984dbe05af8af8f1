"""Select running allocations to preempt.

A pending request that preempts is a *preemptor*. Its *victims* get a notice and a grace period, and
it gets a *claim*: a planned start that keeps what they free from all other requests. A *candidate*
is an allocation that could become a victim. A *grade* combines priority and subpriority in one
number. To *spare* a victim cancels its preemption.

A quota's *nominal* amount is its own share, which others may *borrow* while it is idle. *Reclaim* is
the preemption of such borrowers. A *member* is one allocation of a request, and an *option* is its
primary demand or an alternative. A *row* indexes the allocation, fleet or quota arrays, and `Column`
is the type of any integer array.

Start with `search`, and follow one request down this list:

    search       when requests search, and the notices and claims that result
    planner      which option of a request to run, with how many members
    selection    adds victims until the request fits
    policy       whom the request may preempt
    ranking      the order in which nodes are tried
    victims      the cheapest victim set on a node
    trial        a tentative set of victims, applied to the next three
    capacity     the members that fit on nodes and providers
    headroom     the quota rules that still block the request
    labels       its spread and affinity rules
    roles        the same for gangs whose members differ
    review       rechecks a claim before its victims end

Other causes of preemption:

    for_reservation  a reservation that was booked over running work
    over_quota       a quota that stays above its limits
    over_budget      an exhausted budget

`eligibility`, `holdings` and `notices` are shared helpers. `rules1` is the search that runs without
the rule `firm_claims`.

`state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding as
released.
"""
