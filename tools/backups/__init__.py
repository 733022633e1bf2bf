"""Backups: makes them, keeps them in a folder or a bucket, and finds those of one moment."""
