"""Explain why a request cannot start, and which change would admit it.

Start with `explain`, which gives the verdict and every blocker. Then read `blockers`, which reduces
them to minimal sets and finds the smallest change. `server.convert.explain` words the results.

    arrays            for `explain`: how many members of a job array would start
    overtaking        for `explain`: the running work that passed the request
    preemption        for `explain`: what preemption does for it, or why it cannot help
    releases          for `blockers`: what must end so that a gang or a long request fits
    rivals            the pending requests that wait for the same short node, provider or quota
    contest           for `rivals`: what each queue bucket needs of the request's kinds
    node_room         for `rivals`: the waiting work that cannot fill the request's nodes
    plans_ahead       for `rivals`: whether the plans of others stand in the way of a change
    provider_waits    for `rivals`: the request that has its node, and lacks only a provider
    quota_waiters     for `rivals`: the requests that their quota keeps from using a change
    migration         where an allocation would move, or why it cannot
    node_comparison   the chosen node of a past decision, beside the runner-up
"""
