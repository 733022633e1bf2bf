"""Reports the health and recent activity of a node and its cluster.

`StatusHandlers` serves health checks, cluster status and transfers. `EventFeed` and `EventReads` deliver events, and
`MetricSamples` keeps an hour of measurements for the console. Nothing here changes replicated state. A replicated event
has the same sequence number on every node, whereas a local event carries the id of the node that observed it.
"""
