"""Copies state that one node lacks from other nodes: verified, and resumable after any interruption.

Reading order: receiver.py (decides what to request from which node, no I/O); frames.py, manifest.py, state_wire.py and
undo_chunks.py (byte formats); store.py (stores received data), with round.py (what is missing), slot_pool.py (where
pages go), fresh_pages.py (syncs them) and progress_file.py; server.py and client.py (sockets).
"""
