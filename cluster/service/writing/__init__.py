"""Changes on the leader, from a request to an entry of the log, and what the leader knows of writers outside it."""
