"""Client-side objects that manage allocations and reservations over their lifetime.

Start with `allocation`. `acquire` waits for a grant, `keepalive` renews its lease, and `tracking`
follows migration and preemption.
"""
