"""Commands and timers of reservations.

Start with `lifecycle`, which books, opens and cancels one, and `ending`. `guarantees` moves it when a
supplier fails, to suppliers that `relocation` finds. `templates` handles recurring and conditional
reservations, and `named` those with a name, which `in_place` can change while they are used.
`moving_aside` makes room for a new one, and `maintenance` takes a node out of service for a window.
"""
