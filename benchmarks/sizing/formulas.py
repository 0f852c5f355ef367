"""The sizing formulas, which docs/sizing.md quotes.

runs.csv has the measured runs, and tests/docs/test_sizing_page.py compares the formulas with them.
All use the `lan` preset, and give the figures of the busiest node. Its `use` column is one of:

    fit      The median of `--duration 4 --repeats 3`. The CPU coefficients are a least-squares fit
             to these rows, on a log scale. The memory per member comes from benchmarks.join.
    check    One run of `--duration 35`, which fills the cache. These rows are not used for the fit.
    virtual  `--virtual` for 50 nodes, and `--simulate --messages 100` for 200. These rows give only
             traffic, and the simulator leaves out QUIC's overhead.

The real processes shared two AMD EPYC cores. The runs with eight or more nodes used up to 84% of
them, and competed with other virtual machines, so their CPU times err on the high side.
"""


def estimate(nodes, rate, size, publishers, turbo, ttl=60):
    """Return the busiest node's cores, MB of memory, and KB/s received and sent."""
    mesh = nodes <= 16
    links = nodes - 1 if mesh else 12
    cores_at_100 = (0.09 + 0.011 * links + 0.012 * links / publishers) * (1 + size / 43_000)
    cores = 0.005 + cores_at_100 * (rate / 100) ** 0.7 * (0.94 if turbo else 1)
    cache = min(rate * ttl * (size + 480), 100e6)
    memory = (80 if turbo else 76) + 0.25 * links + 0.02 * nodes + cache / 1e6
    traffic = rate * (size + (180 if mesh else 240)) / 1000
    received = 2.6 + traffic * (1 - 1 / nodes if publishers == nodes else 1)
    sent = 2.3 + traffic * (links / publishers + (0 if mesh else 1.1))
    return cores, memory, received, sent
