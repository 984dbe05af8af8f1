"""Find what each request waits for, so that it ranks by its team's share of that (the rule `shortage_shares`).

A request draws on *supplies*: its nodes, its GPUs, the providers of each kind, and the limits above it.
The ones in which it would fit the fewest times are *tight*. Nodes lose a tie. Tight providers, GPUs and
limits are *ranking resources* if several agent types need them.

For example, two teams wait for a core and a connection of `pg`. With 160 cores and one connection free, `pg`
is their ranking resource. With one core and five connections free, they have none, and rank by their dominant shares.

    supplies   how many times a need fits in a supply
    profiles   the supplies of a request, and which are tight
    contest    which tight supplies are ranking resources
    index      all of that for the queue, kept current

Everything here is derived, and equals what a restored replica would compute.

Two teams and one database
--------------------------

A node has 200 cores, and the database `pg` has four connections. `etl` holds three connections and 3 cores.
`audit` holds one connection and 120 cores. Each team now queues a request for one core and one connection.

    Group: The two buckets need equal amounts of two *supplies*, the node and `pg`, so they share a *demand
        profile* (`profiles.py`).
    Count: The request fits 0 times in `pg`. Nodes are *ample* if they are known to fit it at least that often,
        and are then not counted (`supplies.py`).
    Select: The supply with the lowest count is *tight*, so `pg` is. If the node alone had the lowest count, the
        teams would rank by their dominant shares (`profiles.py`).
    Contest: `pg` is a ranking resource only because two agent types need it (`contest.py`).
    Rank: `audit` holds 1/4 of `pg` and `etl` holds 3/4, so `audit` goes first, although it holds far more
        cores (`core/fairshare/ranking_resources.py`).

When `etl` releases a connection, `pg` is still tight, so `audit` gets it with a share of 1/4 against 2/4.
"""
