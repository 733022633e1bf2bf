"""What nodes and clients must interpret or word alike: moments, reserved names, the map of a fleet, and caveats."""
