"""Threads, background tasks and forks of the program that uses the client."""
