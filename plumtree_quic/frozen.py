"""Makes frozen objects quickly, because a node makes millions of some.

The constructor of a frozen class calls a function for each attribute. For a small message that
takes longer than everything else. A draft is an object of a subclass whose attributes can be set.
In the end it gets the frozen class, and is like any other object of that class::

    class _Draft(Draft, Message):
        __slots__ = ()

    made: Any = _Draft()
    made.topic = topic
    made.__class__ = Message
"""


class Draft:
    """The first base class of a draft; the frozen class is the second."""

    __slots__ = ()
    __init__ = object.__init__
    __setattr__ = object.__setattr__
    # Python sets attributes quickly only when this method is the plain one, too.
    __delattr__ = object.__delattr__
