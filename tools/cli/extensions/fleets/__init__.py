"""Commands that combine several clusters into a fleet."""
