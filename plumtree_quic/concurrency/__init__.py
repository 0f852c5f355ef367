"""Threads, forks, background tasks, and calls into user code."""
