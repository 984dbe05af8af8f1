"""Reference implementation of Fair Tree.

Source: Slurm, doc/html/fair_tree.shtml, "Algorithm" and "Ties".
"""

from collections.abc import Callable, Iterable
from fractions import Fraction
from itertools import groupby

WORST = Fraction(10**60)


class Ranking:
    """Ranks users from 0.

    `below` lists a group's members, which may include the group itself as a user. `level` returns the
    inverse of a member's level fairshare. Placeholders get a rank, but never set a group's best rank.
    """

    def __init__(
        self,
        below: Callable[[str], Iterable[str]],
        level: Callable[[str, str], Fraction],
        placeholders: Iterable[str] = (),
    ) -> None:
        self.below, self.level, self.placeholders = below, level, list(placeholders)
        self.places: dict[str, int] = {}
        self.next = 0

    def visit(self, groups: list[str]) -> int | None:
        """Rank the merged children of tied groups, and return the best rank of a user."""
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
            if best is None and (accounts or any(user not in self.placeholders for user in users)):
                best = rank
        return best
