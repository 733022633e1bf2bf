"""The `lastgood` command line. Each group of commands has its own module."""
