"""Draws: allocations that take their capacity from an open reservation.

A request draws in one of two ways. Start with the module for the one that you need:

    `named_draws`   It names the reservation. `draw_plans` adds any kinds that are not reserved.
    `sharing`       The reservation is shared with its quota. `sharing_order` decides the turns.

Both use `from_reservation`, which checks what a reservation can still supply.
"""
