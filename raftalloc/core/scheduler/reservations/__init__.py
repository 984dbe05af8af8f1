"""Reservations: booking capacity for a window, and allocating from it.

Start with `booking/` for making a reservation and `draws/` for using one. `imposed_end` lets other
requests run until a reservation needs their capacity. The commands are in `decide.reservations`.
"""
