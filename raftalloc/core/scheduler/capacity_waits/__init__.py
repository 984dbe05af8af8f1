"""Migrations and reservations that compete with pending requests for capacity.

An allocation that must leave its node, or a reservation without a node, may find no room. It then
gets a capacity wait (`CapacityAwaited`), which has a priority and can keep freed capacity in a wait
hold.

Start with `waits`. `wait_turns` lets higher priorities go first once there is room, and
`replacements` describes a migration as a request.

Waits need the rule `capacity_waits`.
"""
