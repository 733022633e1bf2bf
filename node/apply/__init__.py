"""Applies one log entry: dispatch of its operations, updates with deadlines, and the disk space that it needs."""
