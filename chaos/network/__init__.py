"""Links between nodes that can be cut, delayed and limited."""
