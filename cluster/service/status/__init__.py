"""Reports on a node and its cluster: health, events, recent activity and samples."""
