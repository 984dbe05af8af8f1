"""Select running allocations to preempt.

A preemptor's victims get a notice and a grace period, and it gets a claim, which keeps what they
free from all other requests.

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
    imposed_ends     a reservation that work without a duration was granted in front of (`extensions`)
    substitutes      the same reservation, if such work has a higher priority and can then stay
    over_quota       a quota that stays above its limits
    over_budget      an exhausted budget

`eligibility`, `holdings` and `notices` are shared helpers. `rules1` is the search that runs without
the rule `firm_claims`.

Terms:
    Grade: Priority and subpriority as one number. Lower grades are preempted first.
    Notice: The announcement of a victim's deadline. Stored as `Preempting`.
    Spare: To withdraw a notice, or to leave out a victim that is not needed.
    Side: The branch of the quota tree that holds a request or its victim, just below where their paths diverge.
        It is an *owner* while within its nominal quota, and otherwise a *borrower*.
"""
