"""The `game-day` scenario: a realistic game service runs through faults, maintenance and two bad deploys."""
