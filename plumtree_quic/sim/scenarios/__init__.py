"""Experiments that run on the simulator."""
