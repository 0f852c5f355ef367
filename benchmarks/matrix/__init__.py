"""Times each feature through each interface, next to a baseline from the same run."""
