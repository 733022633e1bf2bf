"""What a node tells of itself and its cluster: health, events, recent activity and samples."""
