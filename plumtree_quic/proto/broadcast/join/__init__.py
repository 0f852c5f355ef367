"""Decides where the history of a new or restarted node starts. resume/__init__.py has the map."""
