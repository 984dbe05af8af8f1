"""Select running allocations to preempt.

Start with `search`, which serves the queue. For one request, `planner` sets up a `trial` of its
`capacity`, quota `headroom` and topology `labels`, and `selection` adds the victims that `policy`
allows until it fits. `over_quota` and `over_budget` preempt to enforce a quota's own rules.
"""
