"""Commands for routes and gradual releases."""
