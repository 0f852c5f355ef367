"""Value types shared by `Node` and the clients: messages, members, results and options."""
