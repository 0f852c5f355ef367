"""The rules of replicas and job stores, without I/O."""
