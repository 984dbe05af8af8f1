"""The unallocated time of a cordoned or withheld GPU is out of service, and not idle."""

import pytest

from raftalloc.analytics.rollups.fold import Fold
from raftalloc.core.model.commands import Cordon, Uncordon
from raftalloc.core.model.fleet.cards import CardFill, ReportCards
from tests.analytics.analysis.bills import bill
from tests.analytics.analysis.recorded import EPOCH_MS, HOUR, RecordedLog
from tests.analytics.rollups.support import NO_LIMITS
from tests.core.support.budgets import set_prices
from tests.core.support.commands import allocate, node


def machine(uuids):
    return node("n", ("T4",) * len(uuids), attributes=(("gpu.uuids.0", ",".join(uuids)),))


class RestartedLog(RecordedLog):
    """Continues from a checkpoint after every entry."""

    def _apply(self, seconds, *commands):
        applied = super()._apply(seconds, *commands)
        self.fold = Fold(self.fold.writer.store, NO_LIMITS, self.fold.save())
        return applied


pytestmark = pytest.mark.parametrize("log_type", [RecordedLog, RestartedLog])


def accounts(log):
    found = bill(log)
    return found.total, found.idle, found.out_of_service


def test_cordoned_card_is_out_of_service_apart_from_what_its_holder_has(log_type):
    share = allocate(gpu=500, duration_ms=4 * HOUR * 1000)
    log = log_type(machine("abc"), set_prices({"gpu": 1}), share)
    log.at(2 * HOUR, Cordon("n", "0"))
    log.at(5 * HOUR, machine("cba"))
    log.at(6 * HOUR, Cordon("n"))
    log.at(7 * HOUR, Uncordon("n"))
    log.at(8 * HOUR, Uncordon("n", "2"))
    log.at(10 * HOUR)
    assert accounts(log) == (2, 21, 1 + 4 + 2)


def test_withheld_card_is_out_of_service_once_even_if_it_is_cordoned(log_type):
    def report(hour):
        return ReportCards("n", (CardFill(0, 900),), EPOCH_MS + hour * HOUR * 1000, 10**9)

    log = log_type(machine("ab"), set_prices({"gpu": 1}))
    log.at(0, allocate(gpu=1_000, duration_ms=HOUR * 1000))
    log.at(0, ReportCards("n", (CardFill(0),), EPOCH_MS, 10**9))
    log.at(2 * HOUR, report(2))
    log.at(3 * HOUR, Cordon("n", "0"))
    log.at(5 * HOUR, Uncordon("n", "0"))
    log.at(10 * HOUR)
    assert accounts(log) == (1, 16, 3)
