"""Decides where the history of a new or restarted node starts."""
