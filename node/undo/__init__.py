"""Encodes before-images and decides how many of them each space retains.

An `UndoRecord` holds what is needed to reverse one version of a space exactly. The space's `UndoWindow` locates its
records in the undo log, and `UndoBook` enforces the per-space and cluster-wide limits. A window has one record for each
version, without gaps, and always loses its oldest records first. Eviction is part of apply, so all nodes retain the
same versions.
"""
