"""Decodes and queries untrusted user data: saved objects and SQLite databases.

`Sandbox` (process.py) runs a child process that cannot open files or sockets and is killed at its time or memory limit.
The other modules define its tasks, such as converting a state to JSON, running SQL and finding the last good value of a
field. The node runs a task in its own process only if the cost is small for any input. Tasks never change replicated
state: they return results, or writes for the service to propose.
"""
