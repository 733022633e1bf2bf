"""Clients that generate load during faults and record the responses."""
