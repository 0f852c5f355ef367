"""Health checks and measurements. Nothing in this package does I/O or reads a clock."""
