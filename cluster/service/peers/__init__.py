"""Dealings with other members: requests that are passed on, changes of members, and the skip of an entry."""
