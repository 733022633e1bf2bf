"""One node's state machine and its storage, without network, clock or randomness of its own."""
