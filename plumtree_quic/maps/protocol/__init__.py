"""The rules of shared maps, without I/O: how copies merge entries, and when they compare them."""
