"""Fair Tree as its page has it, step by step: sort siblings, merge those that tie, rank whom one meets.

Source: slurm, doc/html/fair_tree.shtml, "Algorithm" and "Ties".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from fractions import Fraction
from itertools import groupby

WORST = Fraction(10**60)


class Ranking:
    """Places of users, from 0. A guest is ranked, but no group has its best rank by a guest.

    below: who stands below a group, each once, in any order; a group may stand below itself, as a user.
    level: 1 / LF of a member within its group.
    """

    def __init__(
        self,
        below: Callable[[str], Iterable[str]],
        level: Callable[[str, str], Fraction],
        guests: Iterable[str] = (),
    ) -> None:
        self.below, self.level, self.guests = below, level, list(guests)
        self.places: dict[str, int] = {}
        self.next = 0

    def visit(self, groups: list[str]) -> int | None:
        """Rank all that is below some groups, whose lists of children are merged; answers the best rank of a user."""
        best: int | None = None
        members = [
            (self.level(group, each), group, each) for group in groups for each in self.below(group)
        ]
        for _, tied in groupby(sorted(members), key=lambda member: member[0]):
            users: list[str] = []
            accounts: list[str] = []
            for _, group, each in tied:
                is_user = group == each or not list(self.below(each))
                (users if is_user else accounts).append(each)
            rank = self.visit(accounts) if accounts else None
            if rank is None:
                rank, self.next = self.next, self.next + 1
            self.places |= dict.fromkeys(users, rank)
            if best is None and (accounts or any(user not in self.guests for user in users)):
                best = rank
        return best
