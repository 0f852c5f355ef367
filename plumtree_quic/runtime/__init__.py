"""What a node's features share: its state, directory, callbacks and reloading."""
