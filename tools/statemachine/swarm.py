"""Give each seed its own mix of features (swarm testing; Groce et al., 2012).

A fault that needs four rare options in one request almost never shows if every seed uses each option
at its usual frequency. A seed therefore omits some commands and options and favours others.
"""

from tools.simulation.rng import RandomSource

OMITTED, USUAL, FAVOURED = 0, 1, 8
"""Factors on the frequency of a feature."""
SPARSE, MIXED, DENSE = (85, 10, 5), (30, 55, 15), (25, 15, 60)
"""Profiles: the percentages of features that are omitted, usual and favoured."""
CHANCE_MAX = 0.7
"""Even a favoured option is sometimes absent, so that work with and without it competes."""


class Swarm:
    """The features of one group that a seed omits or favours.

    Each group draws its own profile, so some seeds combine many options in their requests while
    hardly any quota or fault keeps those requests from running.
    """

    def __init__(self, seed: int, group: str, profiles: tuple[tuple[int, int, int], ...]) -> None:
        self._seed = seed
        self._profile = RandomSource(seed, f"profile/{group}").choice(profiles)
        self._factors: dict[str, int] = {}

    def factor(self, feature: str) -> int:
        """Return the factor of a feature. It does not depend on which other features exist."""
        if feature not in self._factors:
            (self._factors[feature],) = RandomSource(self._seed, f"swarm/{feature}").choices(
                (OMITTED, USUAL, FAVOURED), self._profile
            )
        return self._factors[feature]

    def chance(self, option: str, usual_chance: float) -> float:
        """Return the probability with which this seed uses an option."""
        return min(usual_chance * self.factor(option), max(usual_chance, CHANCE_MAX))
