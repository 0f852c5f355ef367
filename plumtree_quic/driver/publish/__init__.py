"""The send path of a broadcast: sequencing, batching, backpressure and pacing."""
