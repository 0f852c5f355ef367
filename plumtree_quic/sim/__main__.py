"""Entry point for `python -m plumtree_quic.sim --seed N`: the `seeds` command in cli/sim.py."""

from plumtree_quic.cli.signals import exit_on_signals

if __name__ == "__main__":
    exit_on_signals()
    from plumtree_quic.cli.sim import seeds

    seeds(prog_name="python -m plumtree_quic.sim")
