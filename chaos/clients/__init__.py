"""The load that runs during faults, and the record of what it was told."""
