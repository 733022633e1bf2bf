"""`lastgood apply`, which sets up spaces, routes and backups from YAML files."""
