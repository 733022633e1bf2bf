"""A shop with one cart per customer. Version v2 has a bug: it does not check whether the customer can pay.

Here, a *version* is a release of the shop's code. The *route* (`lastgood.Route`) is a set of rules, stored in the
cluster, that assigns each cart to one version.
"""

import json

from aiohttp import web

import lastgood
from examples.gateway.gateway import MISDIRECTED

PRICE = 30


class Shop:
    """Serves one version of the shop. Each cart is a space, which only the version selected by the route may change."""

    def __init__(self, store: lastgood.Store, version: str) -> None:
        self.version = version
        self._store = store
        self._carts: dict[str, lastgood.Space] = {}

    async def buy(self, request: web.Request) -> web.Response:
        name = request.match_info["cart"]
        route = await self._store.route("shop")  # cached after the first call
        cart_space = self._carts.get(name) or await route.space(name, self.version)
        if cart_space is None:
            return web.Response(status=MISDIRECTED)
        self._carts[name] = cart_space
        try:
            cart = await cart_space.change(self._add_item)
        except lastgood.StaleEpoch:  # the cart has moved to another version, or was rolled back
            self._carts.pop(name, None)
            return web.Response(status=MISDIRECTED)
        return web.json_response(cart)

    def _add_item(self, cart: dict[str, int]) -> None:
        if self.version == "v1" and cart["money"] < PRICE:
            raise web.HTTPPaymentRequired(text=json.dumps(cart), content_type="application/json")  # nothing is saved
        cart["money"] -= PRICE
        cart["items"] += 1

    def app(self) -> web.Application:
        app = web.Application()
        app.router.add_post("/carts/{cart}", self.buy)
        return app
