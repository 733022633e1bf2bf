"""Finds out what one group of saves does to the data that another group, the baseline, does not.

1. `shape` surveys some states, to tell field names from keys that are data, such as the names of players.
2. `events` turns each save into events, such as "players/*/gold became negative".
3. `ranking` reports the events whose frequency or amount differs greatly between the groups.
"""
