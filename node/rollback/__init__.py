"""The switch back to an earlier state, for one space and for many."""
