"""The hook for PyInstaller, which finds it through an entry point in pyproject.toml."""


def hook_dirs() -> list[str]:
    """Return the directories that contain hooks."""
    return list(__path__)
