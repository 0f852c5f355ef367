"""A large cluster of real nodes in one process. See `__main__.py` for the method."""
