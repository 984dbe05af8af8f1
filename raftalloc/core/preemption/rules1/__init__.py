"""The victim search of rules version 1, kept for rolling upgrades and replay.

It runs without the rule `firm_claims`. Its decisions must never change, not even to fix a fault.

Start with `search`. It tries `reclaim`, which preempts quotas that borrow, and then `priority`,
which preempts lower priorities. `nominal` keeps the latter from taking another quota's nominal
amount.
"""
