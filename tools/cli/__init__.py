"""The `lastgood` command line. The subpackages contain the commands, and the modules here are shared by them."""
