"""The sizing formulas, which docs/sizing.md quotes.

The CPU coefficients are a least-squares fit, on a log scale, to the rows of runs.csv.
"""


def estimate(nodes, rate, size, publishers, turbo, ttl=60):
    """Return the busiest node's cores, MB of memory, and KB/s received and sent."""
    mesh = nodes <= 16
    links = nodes - 1 if mesh else 12
    cores_at_100 = (0.09 + 0.006 * links + 0.007 * links / publishers) * (1 + size / 40_000)
    cores = 0.004 + cores_at_100 * (rate / 100) ** 0.72 * (0.88 if turbo else 1)
    cache = min(rate * ttl * (size + 480), 100e6)
    memory = (67 if turbo else 63) + 0.06 * nodes + cache / 1e6
    traffic = rate * (size + (180 if mesh else 240)) / 1000
    received = 2.6 + traffic * (1 - 1 / nodes if publishers == nodes else 1)
    sent = 2.3 + traffic * (links / publishers + (0 if mesh else 1.1))
    return cores, memory, received, sent
