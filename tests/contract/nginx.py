"""Locates the installed NGINX, and provides settings that keep its files in one directory."""

import shutil

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
TEMPORARY = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")  # what NGINX would make elsewhere
