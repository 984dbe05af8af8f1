"""Reservations: booking capacity for a window, and allocating from it.

Start with `booking/` for making a reservation and `draws/` for using one. `imposed_end` lets other
requests run until a reservation needs their capacity. The commands are in `decide.reservations`.

Terms:
    Booking: A reservation's amount of one kind or GPU on one supplier. It can also mean the event
        `ReservationMade`.
    Reservation template: A recurring, conditional or named definition, which holds no capacity and books
        ordinary reservations. Stored as `ReservationDefined`.
    Sharer: A quota with which a reservation is shared. Its draws are *detached* into ordinary allocations when
        the reservation closes.
"""
