"""Value types that `Node` and the clients share: messages, members, results and options."""
