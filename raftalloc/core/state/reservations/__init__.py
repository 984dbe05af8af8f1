"""Reservations and the indexes over reserved capacity.

Start with `table`. `templates` holds the recurring, conditional and named ones. `bookings` and
`spare_capacity` are derived arrays that let placement respect reservations without visiting each.
"""
