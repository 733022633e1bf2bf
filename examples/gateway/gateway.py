"""The gateway: sends each request for a cart to the version of the shop that serves it.

The *route* (`lastgood.Route`) is a set of rules, stored in the cluster, that assigns each cart to one version.
"""

import asyncio
from typing import Final

import aiohttp
from aiohttp import web

import lastgood

MISDIRECTED: Final = 421  # the shop's response if the cart has moved to another version
ATTEMPTS_MAX: Final = 50
RETRY_DELAY_S: Final = 0.02


def create_gateway(route: lastgood.Route, http: aiohttp.ClientSession) -> web.Application:
    """Creates the gateway's application. The rules of `route` must include the URL of each version."""

    async def forward(request: web.Request) -> web.StreamResponse:
        body = await request.read()
        for _ in range(ATTEMPTS_MAX):
            version = route.choose(request.match_info["cart"]).target
            url = (route.rules.targets or {})[version]
            async with http.request(request.method, f"{url}{request.path_qs}", data=body) as response:
                if response.status != MISDIRECTED:
                    return web.Response(
                        status=response.status,
                        body=await response.read(),
                        content_type=response.content_type,
                        headers={"X-Version": version},
                    )
            await asyncio.sleep(RETRY_DELAY_S)  # the route is changing, and the request had no effect
        raise web.HTTPServiceUnavailable(text="no version serves this cart\n")

    app = web.Application()
    app.router.add_route("*", "/carts/{cart}", forward)
    return app
