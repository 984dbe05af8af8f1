"""Reservations: booking capacity for a window, and allocating from it.

    reservation   capacity that is guaranteed on one node or on providers
    window        the time from its start to its end; it is *open* during that time
    group         the reservations, one per node, that one command made together
    booking       choosing and recording a reservation's place; also that record, `ReservationMade`
    template      a stored definition from which reservations are booked later
    series        a recurring template; each of its windows is an *occurrence*
    draw          an allocation from an open reservation (unrelated to a rate limiter's token draw)

Start with `booking/` for making a reservation and `draws/` for using one. `imposed_end` lets other
requests run until a reservation needs their capacity. The commands are in `decide.reservations`.

`state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding as
released.
"""
