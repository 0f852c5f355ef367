"""The sizing formulas. docs/sizing.md quotes `estimate`, and benchmarks/sizing.py checks it."""


def estimate(nodes, rate, size, publishers, turbo):
    """Return the busiest node's cores, MB of memory, and KB/s received and sent."""
    mesh = nodes <= 16
    links = nodes - 1 if mesh else 12
    kb = size / 1000
    cpu_ms = 0.25 + 0.02 * kb + 0.01 * links if turbo else 0.3 + 0.05 * kb + 0.02 * links
    cores = 0.003 + (rate * cpu_ms + min(rate, 100) * (0.1 if mesh else 0.5)) / 1000
    cached = max(15 * rate, min(30 * rate, 10_000))
    memory = 59.0 + 0.04 * nodes + min(cached * (kb + 0.4) / 1000, 100)
    traffic = rate * (1.03 * kb + (0.17 if mesh else 0.25))
    idle = 1.5 + 0.2 * links
    received = idle + traffic * (1 - 1 / nodes)
    sent = idle + traffic * (links / publishers + (0 if mesh else 1.0))
    return cores, memory, received, sent
