"""Concurrency helpers: threads, fork safety and calls into user code."""
