"""Commands that run, secure, check and recover nodes."""
