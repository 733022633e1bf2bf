"""`lastgood chaos report`: renders the files of a run as one HTML page."""
