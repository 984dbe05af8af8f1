"""Choose the nodes and the window of a new reservation.

Start with `search`. It checks quota with `quota`, and leaves room for pending requests and capacity
waits (`plans_ahead`, `backlog`) and for the later occurrences of a series (`series`). `elastic` moves upcoming
reservations out of a request's way when their pool can add nodes for them.
"""
