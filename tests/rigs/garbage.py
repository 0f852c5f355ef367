"""Finds objects that only the garbage collector would free."""

import contextlib
import gc
import io
import logging
import weakref


class Image:
    """Stands for a large local variable."""


class Images:
    """Counts the live images. `peak` is the most that existed at once."""

    def __init__(self):
        self.live, self.created, self.peak = weakref.WeakSet(), 0, 0
        self.log = io.StringIO()

    def load(self):
        self.live.add(image := Image())
        self.peak = max(self.peak, len(self.live))
        self.created += 1
        return image


@contextlib.contextmanager
def without_collector():
    """Disable the collector, and log to `Images.log`, because pytest would keep the records."""
    images = Images()
    logger = logging.getLogger("plumtree_quic")
    logger.callHandlers = logging.StreamHandler(images.log).handle
    gc.disable()
    try:
        yield images
    finally:
        gc.enable()
        del logger.callHandlers
