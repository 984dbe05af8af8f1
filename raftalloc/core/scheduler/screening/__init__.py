"""Rule out many queue buckets at once, so that an admission pass tries only those that may start.

Screening never changes a decision. It rejects only buckets in which every request would fail its attempt.

A node, a provider and a quota are screened alike. A bucket's need must fit both the amount that is free now,
and the `ceilings` that plans and reservations set for later. A bucket that fails records what blocked it,
and is screened again only after that has changed.

    candidates                which buckets to wake, and which screen to apply
    nodes, providers, quotas  the screens
    options, ceilings         what a bucket needs, and what it may take
    pruning                   trial placements, for the blockers that amounts do not describe
"""
