"""Resource usage by cluster size and message rate. See `__main__.py` for the method."""
