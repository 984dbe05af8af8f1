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

Everything here is derived, and equals what a restored replica would compute. For a worked example, see
"Two teams and one database" in `docs/internals/scheduling-cycle.md`.
"""
