"""The sans-I/O parts of private topics."""
