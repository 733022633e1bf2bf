"""Changes of spaces and keys, as apply makes them."""
