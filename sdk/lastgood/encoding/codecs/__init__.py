"""Converts values to and from the payload of a memento. `anything.py` chooses the codec if the program names none."""
