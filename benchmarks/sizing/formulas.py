"""The sizing formulas. docs/sizing.md quotes `estimate`, and benchmarks/sizing.py checks it."""


def estimate(nodes, rate, size, publishers, turbo):
    """Return the busiest node's cores, MB of memory, and KB/s received and sent."""
    mesh = nodes <= 16
    links = nodes - 1 if mesh else 12
    cpu_ms = 0.32 + 0.025 * links if mesh or turbo else 0.82
    cores = 0.003 + rate * cpu_ms / 1000
    cached = max(15 * rate, min(30 * rate, 10_000))
    memory = (66 if turbo else 62) + 0.06 * nodes + min(cached * (size + 430) / 1e6, 100)
    traffic = rate * (size + (180 if mesh else 240)) / 1000
    received = 2.3 + traffic * (1 - 1 / nodes)
    sent = 2.3 + traffic * (links / publishers + (0 if mesh else 1.1))
    return cores, memory, received, sent
