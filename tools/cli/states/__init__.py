"""Commands that create spaces, and that read, write and watch their states."""
