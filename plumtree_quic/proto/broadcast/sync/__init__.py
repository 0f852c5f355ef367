"""Anti-entropy: neighbors compare digests and pull the bundles that they missed."""
