"""The client-facing protocols: HTTP, the WebSocket stream, server-sent events and Consul's KV API.

`Api` handles HTTP requests and `StreamSession` handles one WebSocket. Both authorize a request through `Access` and
validate it before passing it to the service. Routes, validation and the OpenAPI document are derived from the
declarations in `lastgood.api`, so an operation has the same rules on both transports. `ConnectionServer` limits the
number of connections and how long a client may stall one.

Where both layers meet, `request` and `response` are aiohttp's objects. `args` (a `Request`) and `answer` (an `Answer`)
are their transport-independent counterparts, which the service receives and returns.

As in HTTP/1.1, the *head* of a request or response is its first line together with its headers. A *problem* is the JSON
body of an error response (RFC 9457). A *tick* is one iteration of the event loop.
"""
