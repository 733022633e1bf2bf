"""Requests that involve other members of the cluster.

`Forwarder` sends requests from a follower to the leader, through `Relay` if the leader's HTTP address is unreachable.
`MemberChanges` changes the membership and transfers leadership, and skips.py coordinates skipping an entry that cannot
be applied. The forwarder never retries: it reports `no_leader` if a request was not sent, and an unknown outcome if the
response to a change was lost.
"""
