"""The client side of rollbacks of many spaces: progress reports, and rollbacks in groups."""
