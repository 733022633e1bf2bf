"""Fleets: one service on several clusters. `map.py` says which cluster has a space, `clusters.py` sends requests there.

A client discovers its fleet with its first connection (`Store.ask`). A handle on a space uses the client of that
space's cluster directly, so a fleet adds no cost to its calls.
"""

from lastgood.fleet.clusters import Fleet as Fleet
from lastgood.fleet.map import Map as Map
from lastgood.fleet.map import new_map as new_map
