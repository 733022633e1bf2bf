"""`lastgood sql` and its interactive shell."""
