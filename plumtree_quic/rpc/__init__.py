"""RPC: request/reply, handlers, load balancing and failover."""
