"""The decorators in structs.py behave like those of attrs."""

import copy
import pickle

import attrs
import pytest

from plumtree_quic import structs


def observe(decorate):
    """Return the observable behavior of classes that are built with `decorate`."""

    @decorate
    class Point:
        x: object
        _y: int = 0
        secret: bytes = attrs.field(default=b"secret", repr=False)
        note: str = attrs.field(default="", eq=False)

    @decorate
    class Empty:
        pass

    @decorate
    class Unset:
        later: int = attrs.field(init=False, eq=False)

    @decorate
    class Custom:
        x: int

        def __repr__(self):
            return "custom"

        def __hash__(self):
            return 7

    class Child(Point):
        pass

    point = Point(x=1)
    values = [point, copy.copy(point), Child(x=1), Empty(), Empty(), Unset(), Custom(x=1), 1]
    values += [attrs.evolve(point, **{name: 2}) for name in ("x", "y", "secret", "note")]
    cycle = Point(x=[])
    cycle.x.append(cycle)
    return {
        "repr": [repr(value) for value in (*values, cycle)],
        "eq": [(a == b, a != b) for a in values for b in values],
        "foreign": point.__eq__(1),
        "distinct": Point.__hash__ and len(set(values)),
        "custom hash": hash(Custom(x=1)),
        "mutable": Point.__setattr__ is object.__setattr__,
        "slots": getattr(Point, "__slots__", None),
        "positional": Point.__match_args__,
    }


@pytest.mark.parametrize("name", ["define", "frozen"])
@pytest.mark.parametrize(
    "options", [{}, {"eq": False}, {"kw_only": True}, {"slots": False}, {"weakref_slot": False}]
)
def test_classes_behave_like_attrs_classes(name, options):
    assert observe(getattr(structs, name)(**options)) == observe(getattr(attrs, name)(**options))


@structs.frozen
class Pair:
    left: int
    right: int


def test_instances_can_be_pickled():
    assert pickle.loads(pickle.dumps({Pair(1, 2)})) == {Pair(1, 2)}


@pytest.mark.parametrize("option", [{"repr": len}, {"eq": len}, {"hash": False}])
def test_unsupported_field_option_is_rejected(option):
    with pytest.raises(TypeError, match=r"Key\.value has custom"):

        @structs.frozen
        class Key:
            value: bytes = attrs.field(**option)
