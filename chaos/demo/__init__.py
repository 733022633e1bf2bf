"""`lastgood demo`: takes a game room on a real cluster through updates and failures, and checks each result."""
