"""Subscriptions to events, rollbacks and new versions, and tracking of the clients that must be resynchronized."""
