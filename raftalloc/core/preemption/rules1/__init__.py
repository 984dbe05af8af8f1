"""The victim search of rules version 1, kept for rolling upgrades and replay.

It runs without the rule `firm_claims` (see `core/model/rules.py`). Its decisions must never change,
not even to fix a fault.

Start with `search`. It tries `reclaim`, which preempts quotas that borrow, and then `priority`,
which preempts lower priorities. `nominal` keeps the latter from taking another quota's nominal
amount.

A quota's *nominal* amount is its own share, which others may borrow while it is idle. A *candidate* is
an allocation that could become a victim. A preemptor's *claim* keeps what its victims free for it.
"""
