"""Commands and timers of reservations.

Start with `lifecycle`, which books, opens and ends one. `guarantees` moves it when a supplier
fails, to suppliers that `relocation` finds. `templates` handles recurring and conditional
reservations, and `named` those with a name.
"""
