"""Health rules and measurements of a node. Sans-I/O."""
