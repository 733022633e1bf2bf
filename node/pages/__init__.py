"""Pages: the heap that stores them, the tables that map them, and their digests."""
