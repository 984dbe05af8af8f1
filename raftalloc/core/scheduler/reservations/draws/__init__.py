"""Draws: allocations that take their capacity from an open reservation.

A request draws in one of two ways. Start with the module for the one that you need:

    `named_draws`   It names the reservation. `draw_plans` decides the turns.
    `sharing`       The reservation is shared with its quota. `sharing_order` decides the turns.

Both use `from_reservation`, which checks what a reservation can still supply, and `windows`.

Kinds that are not reserved come from the fleet:

    `unreserved`    splits a request
    `fleet_parts`   makes those kinds an ordinary request, and `fleet_turns` gives it its turn

`draw_rules` chooses between that treatment (`ordinary`) and the one that it replaced (`rules4`).
"""
