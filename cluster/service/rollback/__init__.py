"""Decides what a rollback means: which spaces go back, and to which states."""
