"""Explain why a request cannot start, and which change would admit it.

Start with `explain`, which gives the verdict and every blocker. Then read `blockers`, which reduces
them to minimal sets and finds the smallest change. `server.convert.explain` words the results.

    arrays            for `explain`: how many members of a job array would start
    overtaking        for `explain`: the running work that passed the request
    preemption        for `explain`: what preemption does for it, or why it cannot help
    releases          for `blockers`: what must end so that a gang or a long request fits
    rivals            the pending requests that would take what a change provides
    plans_ahead       for `rivals`: whether the plans of others stand in the way of a change
    quota_waiters     for `rivals`: the requests that their quota keeps from using a change
    reranking         for `rivals`: the requests that a change ranks by another share
    share_lead        for `rivals`: whether the request keeps the smaller share after a release
    startable         for `rivals`: how many pending members a change could start
    migration         where an allocation would move, or why it cannot
    node_comparison   the chosen node of a past decision, beside the runner-up
"""
