"""The way to the nodes: addresses, retries, HTTP and the WebSocket stream."""
