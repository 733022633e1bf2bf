"""HTTP, WebSocket, events and the OpenAPI document, made from the contract in `lastgood.api`."""
