"""Select running allocations to preempt.

Start with `search`, which tries `reclaim` and then `priority` for a pending request. `over_quota`
and `over_budget` preempt to enforce a quota's own rules.
"""
