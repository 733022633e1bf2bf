"""Repairs data that a disk has lost: finds it by the scrub and by audits, and copies it from peers."""
