"""The client's connections to the nodes: endpoints, credentials, retries, HTTP and the WebSocket stream."""
