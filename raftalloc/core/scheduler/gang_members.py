"""Find the running members of gangs."""

from collections.abc import Iterable

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.scheduling.saved_request import SavedRequest, decode_saved_request
from raftalloc.core.state.root import State


def in_same_gangs(state: State, saved_requests: Iterable[int]) -> Mask:
    """Select all members of the gangs that have these saved requests, given as string IDs.

    If a gang's members differ, that includes those with another saved request.
    """

    def load(key: int) -> SavedRequest:
        return decode_saved_request(state.strings.text(key))

    table = state.allocations.table
    saved = table.columns["wish"][: table.high_water]
    keys = list(saved_requests)
    requests = list(map(load, keys))
    sizes_by_gang = {request.gang_id: request.gang_size for request in requests}
    work.spend(len(saved) // 100)
    is_member = np.isin(saved, keys)
    # Leave out replacements, so that a migrating member counts once.
    member_count = np.count_nonzero(table.columns["replaces"][: table.high_water][is_member] == 0)
    # The replacement of a member that regained its cards has another saved request.
    if member_count == sum(sizes_by_gang.values()) and not any(each.regained for each in requests):
        return is_member  # These are all the members, so there is no other role to search for.
    # Decode every distinct saved request in the table, to find the other roles.
    in_use = work.counted(np.flatnonzero(np.bincount(saved)).tolist(), 1)
    keys_of_all_roles = [key for key in in_use if key and load(key).gang_id in sizes_by_gang]
    return np.isin(saved, keys_of_all_roles)


def in_same_role(state: State, saved_request: int) -> Mask:
    """Select the members of a gang that have this saved request, whichever cards they regained."""

    def load(key: int) -> SavedRequest:
        return decode_saved_request(state.strings.text(key)).without_regained()

    table = state.allocations.table
    saved = table.columns["wish"][: table.high_water]
    keys = [saved_request]
    if state.rules.former_holders:
        role = load(saved_request)
        in_gang = np.unique(saved[in_same_gangs(state, keys)]).tolist()
        keys = [key for key in work.counted(in_gang, 1) if load(key) == role]
    return np.isin(saved, keys)
