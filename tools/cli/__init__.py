"""The command `lastgood`, with a module for each group of its commands."""
