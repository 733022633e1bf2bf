"""Internal: paths, list items and differences of decoded states. Nodes and repairs share this code."""
