"""Pub/sub: broadcasts, receipts, subscriptions, and catch-up from the store."""
