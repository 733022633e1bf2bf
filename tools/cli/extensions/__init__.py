"""Commands of optional features: SQLite, keys, releases, fleets and declarative configuration."""
