"""The multi-process benchmark cluster and the demo."""
