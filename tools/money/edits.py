"""Draw random edits of the prices, each with a route by which to send it."""

from datetime import datetime
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from zoneinfo import ZoneInfo

from raftalloc.api.v1 import analytics_pb2
from tools.money.ledger import HOUR_MS, period_bounds
from tools.money.prices import (
    ALL_TOKENS,
    CACHE_READ,
    CACHE_WRITE,
    DISCOUNT,
    INPUT,
    OUTPUT,
    RESOURCES,
    TOKENS,
    WHOLE_LIST,
    Edit,
    Price,
    in_force,
)
from tools.money.routes import add_prices, format_amount, format_name, format_time, to_tables

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from tools.money.ledger import Ledger
    from tools.money.prices import Table
    from tools.money.routes import Routes
    from tools.simulation.rng import RandomSource

LISTED_MODELS = ("small", "large")
MODELS = (*LISTED_MODELS, "large-0901", "tuned")
"""The third is another name of `large`, and the last is on no list."""
ZONES = ("UTC", "Europe/Berlin", "America/Santiago", "Australia/Adelaide")
"""Santiago changes its clocks at midnight, and Adelaide's days begin on the half hour."""
PRICE_KEYS = (
    *(("gpu", name) for name in ("", "spot", "dear") * 3),
    *(("cpu", ""), (DISCOUNT, "")) * 3,
    *((name, model) for name in (*TOKENS, "requests") for model in ("", "large")),
    *((name, model) for name in (INPUT, OUTPUT, ALL_TOKENS) for model in MODELS[1:]),
)


class Step(NamedTuple):
    """An edit, and the way to send it. Sending a file again must change nothing, and an export even once."""

    edit: Edit
    send: Callable[[], Awaitable[Any]]
    is_file: bool = False
    is_export: bool = False


class Edits:
    """Deals the routes like cards, so that a seed uses each before it repeats one."""

    def __init__(
        self,
        rng: RandomSource,
        ledger: Ledger,
        routes: Routes,
        pick_later_time: Callable[[], int],
        *,
        has_round_prices: bool,
    ) -> None:
        self._rng = rng
        self._ledger = ledger
        self._routes = routes
        self._pick_later_time = pick_later_time
        self._has_round_prices = has_round_prices
        self._start_ms = ledger.now_ms
        self._file: list[Price] = []
        self._listed = {model: self._pick_list_prices() for model in LISTED_MODELS}
        self._deck: list[Callable[[], Step]] = []

    def first(self) -> Step:
        """Return a cluster's very first prices."""
        keys = [("gpu", ""), ("gpu", "dear"), ("cpu", ""), (INPUT, "")]
        keys += [(OUTPUT, "")] * self._rng.happens(0.9)
        self._file = [self.pick_price(*key) for key in keys]
        edit = Edit(tuple(self._file), currency="USD" * self._rng.happens(0.5))
        return self._rng.choice((self._set, self._update, self._replace, self._apply))(edit)

    def draw(self) -> Step:
        if not self._deck:
            self._deck = [
                *(self._draw_command, self._draw_delete, self._draw_import) * 2,
                self._draw_settings, self._draw_update, self._draw_replacement, self._draw_patch,
                self._draw_rates_file, self._draw_setup_file, self._draw_setup_file, self._draw_export,
                self._draw_read_modify_write, self._draw_import_deletion,
            ]  # fmt: skip
            self._rng.shuffle(self._deck)
        return self._deck.pop()()

    def set_one(self, price: Price) -> Step:
        edit = Edit((price,), effective_ms=price.effective_ms)
        return self._rng.choice((self._set, self._update, self._patch))(edit)

    # Values

    def pick_price(self, name: str, variant: str, effective_ms: int = 0) -> Price:
        rng = self._rng
        if name == DISCOUNT:
            return Price(name, "", effective_ms, Fraction(rng.choice((0, 125, 150, 400)), 1000))
        # 0.009 an hour for half a unit is a whole number of 10^-12 per millisecond.
        micros = 9_000 if self._has_round_prices or name not in RESOURCES else 9_001
        most = {"cpu": 20, "requests": 10**6}.get(name, 700)
        is_free = name != "gpu" and rng.happens(0.1)
        amount = Fraction(0 if is_free else micros * rng.randint(1, most), 10**6)
        return Price(name, variant, effective_ms, amount)

    def pick_date(self) -> int:
        """Return no date, or one in the past, the present or the future."""
        rng, now_ms = self._rng, self._ledger.now_ms
        if rng.happens(0.55):
            return 0
        later_ms = self._pick_later_time() + rng.randrange(2) * 4 * HOUR_MS
        at_ms = rng.choice(
            (rng.randint(self._start_ms - HOUR_MS, now_ms), now_ms, later_ms, later_ms)
        )
        return period_bounds("day", at_ms, self._ledger.zone)[0] if rng.happens(0.3) else at_ms

    def _pick_prices(self, effective_ms: int = 0) -> tuple[Price, ...]:
        """Return some prices of one model and of resources, as one command can set them."""
        keys = self._rng.choices(PRICE_KEYS, k=self._rng.randint(1, 3))
        models = [model for name, model in keys if name not in (*RESOURCES, DISCOUNT)]
        keys = [key if key[0] in (*RESOURCES, DISCOUNT) else (key[0], models[0]) for key in keys]
        return _overlay((), (self.pick_price(*key, effective_ms) for key in keys))

    def _pick_list_prices(self) -> Table:
        names = (
            INPUT,
            OUTPUT,
            *(each for each in (CACHE_READ, CACHE_WRITE) if self._rng.happens(0.6)),
        )
        return {name: Fraction(self._rng.randint(1, 4), 2) for name in names}

    def _pick_settings(self, chance: float) -> dict[str, Any]:
        rng = self._rng
        return {
            "currency": rng.choice(("USD", "USD", "EUR")) * rng.happens(chance),
            "zone": rng.choice(ZONES) * rng.happens(chance),
        }

    def _pick_edit(self) -> Edit:
        at_ms = self.pick_date()
        return Edit(self._pick_prices(at_ms), effective_ms=at_ms, **self._pick_settings(0.1))

    def _pick_deletion(self) -> Price:
        """Return a name that mostly has a price, without a date, with that of an entry, or with another."""
        rng = self._rng
        own = [each for each in self._ledger.prices.entries if not each.is_imported]
        price = rng.choice(own)
        return price._replace(effective_ms=rng.choice((price.effective_ms, self.pick_date())))

    def _format_date(self, edit: Edit) -> str:
        """Return a bare date where that can mean only the edit's instant."""
        prices = self._ledger.prices
        zone, at_ms = prices.zone_at(edit.effective_ms), edit.effective_ms
        local = datetime.fromtimestamp(at_ms // 1000, ZoneInfo(zone))
        utc_ms = at_ms + int(local.utcoffset().total_seconds()) * 1000  # type: ignore[union-attr]
        has_rival = any(each.effective_ms == utc_ms != at_ms for each in prices.entries)
        is_plain = len(prices.zones) == 1 and not (edit.zone or has_rival)
        is_midnight = period_bounds("day", at_ms, zone)[0] == at_ms
        return local.date().isoformat() if is_plain and is_midnight else format_time(at_ms)

    def _options(self, edit: Edit, prices: Iterable[Price] = ()) -> list[str]:
        options = {
            "--model": max(
                (each.variant for each in prices if each.name not in RESOURCES), default=""
            ),
            "--currency": edit.currency,
            "--timezone": edit.zone,
            "--effective": self._format_date(edit) if edit.effective_ms else "",
        }
        return [word for pair in options.items() if pair[1] for word in pair]

    # Routes

    def _set(self, edit: Edit) -> Step:
        options = self._options(edit, edit.prices)
        if "--model" in options:  # It applies to every name.
            edit = edit._replace(
                prices=tuple(each for each in edit.prices if each.name not in RESOURCES)
            )
        for price in edit.prices:
            word = f"{format_name(price).removesuffix(f':{DISCOUNT}')}={format_amount(price)}"
            options += ["--discount", word] if price.name == DISCOUNT else [word]
        return Step(edit, partial(self._routes.run_command, "price set", *options))

    def _update(self, edit: Edit) -> Step:
        arguments = to_tables(edit.prices) | {"currency": edit.currency, "timezone": edit.zone}
        arguments["effective"] = self._format_date(edit) if edit.effective_ms else None
        return Step(edit, partial(self._routes.call_manager, "update_prices", **arguments))

    def _replace(self, edit: Edit) -> Step:
        arguments = to_tables(edit.prices) | {"currency": edit.currency, "timezone": edit.zone}
        send = partial(self._routes.call_manager, "set_prices", **{"rates": {}} | arguments)
        is_named_already = edit.zone == self._ledger.prices.zones[-1][1]
        return Step(edit._replace(mode="prune", zone="" if is_named_already else edit.zone), send)

    def _patch(self, edit: Edit) -> Step:
        patch = analytics_pb2.PricePatch(
            currency=edit.currency or None,
            timezone=edit.zone or None,
            effective_ms=edit.effective_ms,
        )
        add_prices(patch.rates, patch.token_rates, edit.prices)
        add_prices(patch.deleted_rates, patch.deleted_token_rates, edit.deleted)
        request = analytics_pb2.EditPricesRequest(patch=patch)
        return Step(edit, partial(self._routes.call_rpc, "edit_prices", request))

    def _apply(self, edit: Edit) -> Step:
        prune = self._rng.happens(0.5)
        if prune and not self._ledger.prices.entries:
            edit = edit._replace(zone=self._ledger.zone)
        path = self._routes.write({"prices": self._routes.to_section(edit)})
        # Pruning a file without a zone returns to UTC.
        edit = (
            edit._replace(mode="prune", zone=edit.zone or "UTC")
            if prune
            else edit._replace(mode="file")
        )
        return Step(edit, partial(self._apply_file, path, prune=prune), is_file=True)

    async def _apply_file(self, path: str, *, prune: bool) -> bool:
        """Return whether a change was reported."""
        if self._rng.happens(0.5):
            return bool(await self._routes.call_manager("apply_config", path, prune=prune))
        flags = ["--all", "--yes", *["--prune"] * prune]
        return "no changes" not in await self._routes.run_command("apply", path, *flags)

    # Steps

    def _draw_command(self) -> Step:
        return self._set(self._pick_edit())

    def _draw_settings(self) -> Step:
        settings = self._pick_settings(0.5)
        settings["zone"] = settings["zone"] or self._rng.choice(ZONES) * (not settings["currency"])
        return self._set(Edit(effective_ms=self.pick_date(), **settings))

    def _draw_update(self) -> Step:
        return self._update(self._pick_edit())

    def _draw_patch(self) -> Step:
        return self._patch(self._pick_edit()._replace(deleted=(self._pick_deletion(),)))

    def _draw_replacement(self) -> Step:
        current = in_force(self._ledger.prices.entries, self._ledger.now_ms).values()
        kept = (
            Price(each.name, each.variant, 0, each.amount)
            for each in current
            if not each.is_imported and self._rng.happens(0.85)
        )
        return self._replace(Edit(_overlay(kept, self._pick_prices()), **self._pick_settings(0.2)))

    def _draw_delete(self) -> Step:
        return self._delete(self._pick_deletion())

    def _delete(self, name: Price) -> Step:
        edit = Edit(deleted=(name,), effective_ms=name.effective_ms)
        words = format_name(name), *self._options(edit, edit.deleted)
        return Step(edit, partial(self._routes.run_command, "price delete", *words))

    def _draw_import_deletion(self) -> Step:
        if self._rng.happens(0.4):
            return self._delete(WHOLE_LIST._replace(effective_ms=self.pick_date()))
        send = partial(self._routes.run_command, "price delete", "--imported")
        return Step(Edit(ends_imports=True), send)

    def _draw_import(self) -> Step:
        rng = self._rng
        self._listed[rng.choice(LISTED_MODELS)] = self._pick_list_prices()
        lenders = rng.choice(({}, {}, {}, {"large": "large"}, {"tuned": "large"}))
        imported = {name: self._listed[lender] for name, lender in lenders.items()}
        edit = Edit(
            imported=imported or dict(self._listed), lenders=lenders, effective_ms=self.pick_date()
        )
        words = [name if name == lender else f"{name}={lender}" for name, lender in lenders.items()]
        return Step(edit, partial(self._routes.run_import, edit, words + self._options(edit)))

    def _edit_file(self) -> Edit:
        """Change the file as its owner would. It keeps most of its lines."""
        rng = self._rng
        at_ms = self.pick_date()
        added = [
            each._replace(amount=None) if at_ms and rng.happens(0.2) else each
            for each in self._pick_prices(at_ms)
        ]
        kept = (each for each in self._file if rng.happens(0.9))
        self._file = list(_overlay(kept, added + [WHOLE_LIST] * rng.happens(0.15)))
        return Edit(tuple(self._file), **self._pick_settings(0.4))

    def _draw_setup_file(self) -> Step:
        return self._apply(self._edit_file())

    def _draw_rates_file(self) -> Step:
        edit = self._edit_file()._replace(mode="file")
        path = self._routes.write(self._routes.to_section(edit))

        async def send() -> None:
            await self._routes.run_command("price set", "--rates", path)

        return Step(edit, send, is_file=True)

    def _draw_export(self) -> Step:
        async def send() -> bool:
            if self._rng.happens(0.5):
                text = await self._routes.run_command("export")
            else:
                text = await self._routes.call_manager("export_config")
            return await self._apply_file(self._routes.write(text), prune=self._rng.happens(0.5))

        return Step(Edit(), send, is_export=True)

    def _draw_read_modify_write(self) -> Step:
        """Send back the list that was read, perhaps without one name and with a scheduled price."""
        rng, prices = self._rng, self._ledger.prices
        dropped = self._pick_deletion().key if rng.happens(0.5) else None
        own = [each for each in prices.entries if not each.is_imported and each.key != dropped]
        later_ms = (
            max(self._ledger.now_ms, *(each.effective_ms for each in prices.entries)) + HOUR_MS
        )
        added = self._pick_prices(later_ms) if rng.happens(0.5) else ()
        source = rng.choice(("manager", "summary", "whole"))

        async def send() -> None:
            request = analytics_pb2.GetPricesRequest(summarize_imports=source == "summary")
            read = await self._routes.call_rpc("get_prices", request)
            listed = read.prices
            if source == "manager":
                await self._routes.run_command("price list")
                listed = await self._routes.call_manager("get_prices")
            rates = [
                each for each in listed.rates if (each.kind, each.node_class, False) != dropped
            ]
            token_rates = [
                each
                for each in listed.token_rates
                if (each.dimension, each.model, bool(each.source)) != dropped
            ]
            changed = analytics_pb2.PriceList(
                rates=rates,
                token_rates=token_rates,
                currency=listed.currency,
                timezone=listed.timezone,
            )
            add_prices(changed.rates, changed.token_rates, added)
            write = analytics_pb2.SetPricesRequest(prices=changed, digest=read.digest)
            await self._routes.call_rpc("set_prices", write)

        return Step(Edit((*own, *added), "prune"), send, is_export=not (dropped or added))


def _overlay(old: Iterable[Price], new: Iterable[Price]) -> tuple[Price, ...]:
    """Let each price replace those that cannot stand beside it on its date."""
    kept: list[Price] = []
    for price in (*old, *new):
        kept = [
            each
            for each in kept
            if each.effective_ms != price.effective_ms
            or not (each.key in (price.key, *price.parts) or price.key in each.parts)
        ]
        kept.append(price)
    return tuple(kept)
