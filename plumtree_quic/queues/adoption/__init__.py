"""Takes over the jobs of an instance that has stopped."""
