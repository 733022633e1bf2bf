"""TLS certificates, access tokens and the permissions of tokens.

`NodeTls` provides mutual TLS between nodes, whose certificates identify a node rather than a host. `TokenTable` maps
tokens to roles and name prefixes, and stores only their digests. `NodeSecurity` reloads both when their files change.
If a changed file is invalid, the previous certificates or tokens stay in effect.
"""
