"""Saves a running cluster into a data directory (`lastgood cluster save`).

The saving process opens the directory as a node would, but never joins the cluster. It receives the state by a snapshot
transfer, and then fills the gaps in its archive as a new member does. It uses only the members' bulk ports, because a
second Raft connection in a member's name would replace that member's live link.

Read saver.py first. members.py is its view of the cluster, and serving.py runs on the nodes.
"""
