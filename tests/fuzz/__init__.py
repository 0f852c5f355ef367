"""Fuzz targets, their corpus, and the atheris runner (scripts/soak fuzz)."""
