"""Serves `GetChangedFields`. It selects and reads the saves that cluster/sandbox/fields compares."""
