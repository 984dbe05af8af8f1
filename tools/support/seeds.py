"""Seeds for campaigns, which find more if every run explores new cases."""

import secrets  # noqa: TID251 - the one choice of a campaign that is not seeded

FRESH_SEED_LIMIT = 10**9


def fresh_seed() -> int:
    """Return a random seed. Print it, so that a failure can be reproduced."""
    return secrets.randbelow(FRESH_SEED_LIMIT)
