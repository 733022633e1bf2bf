"""The errors with which a save ends. Their messages are for the user."""


class SaveFailed(Exception):
    """The save cannot be completed. Everything that it has received so far is kept."""


class ClusterUnavailable(SaveFailed):
    """The members that the save needs have not responded in time."""
