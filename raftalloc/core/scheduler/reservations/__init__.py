"""Reservations: booking capacity for a window, and allocating from it."""
