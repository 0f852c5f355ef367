"""All settings that a node starts with, each with the place where it is written."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Self

import attrs

from plumtree_quic.config.fields import refusal
from plumtree_quic.config.groups import split_groups
from plumtree_quic.config.node import NodeSettings
from plumtree_quic.config.normalize import host_names, split_list, unfilled
from plumtree_quic.config.protocol import PROTOCOL_PATHS, PlumtreeConfig
from plumtree_quic.config.raw import Written
from plumtree_quic.config.sources import Paths, apply, make_preset, naming_places, read_all
from plumtree_quic.errors import ConfigError, quote, redact


@attrs.frozen
class Setting:
    """One effective value. The value of a secret is None.

    table, key: its place in a configuration file.
    place: where it is written: ``--listen``, ``PLUMTREE_LISTEN``, ``node.toml [node] listen``,
    ``preset lan`` or ``default``.
    """

    table: str
    key: str
    value: object
    place: str
    is_secret: bool = False


@attrs.frozen
class Settings:
    """All settings that a node starts with, and the place where each one is written.

    places: by path, like ``node.listen`` or ``sync.enabled``.
    warnings: settings that work and are unwise; `Node.from_settings` logs each.
    """

    node: NodeSettings
    config: PlumtreeConfig
    preset: str
    places: Mapping[str, str]
    warnings: tuple[str, ...] = ()

    @classmethod
    def read(
        cls,
        environ: Mapping[str, str] | None = None,
        arguments: Mapping[str, Written] | None = None,
    ) -> Self:
        """Read each setting from the first place that has it: `arguments`, `environ` (by default
        that of the process), the configuration file that one of these names, the preset.

        An empty variable counts as unset, unless it sets a field of PlumtreeConfig.

        arguments: by path, like ``{"node.listen": Written("127.0.0.1:0", "--listen")}``.

        Raises:
            ConfigError: the file cannot be read; a table, key or variable is unknown (the message
                names the nearest one); a value is not allowed. The message begins with the place.
        """
        environ = os.environ if environ is None else environ
        written = read_all(PlumtreeConfig, arguments or {}, environ)
        return cls(
            node=_settle(written),
            config=apply(PlumtreeConfig, written),
            preset=str(written["preset"].value) if "preset" in written else "default",
            places={path: each.place for path, each in written.items()},
            warnings=tuple(f"{each.place}: {each.note}" for each in written.values() if each.note),
        )

    @contextlib.contextmanager
    def naming(self, *keys: str) -> Iterator[None]:
        """Let a ConfigError about one of these fields of `node` begin with the field's place.

        With several `keys`, the places of those that the message names.
        """
        places = {key: self.places[f"node.{key}"] for key in keys if f"node.{key}" in self.places}
        with naming_places(places, always=len(keys) == 1):
            yield

    def __iter__(self) -> Iterator[Setting]:
        """Return every setting, in the order of a configuration file."""
        for field in attrs.fields(NodeSettings):
            value, place = getattr(self.node, field.name), self.places.get(f"node.{field.name}")
            is_secret = not field.repr and value is not None
            shown = None if is_secret else _redacted(value)
            yield Setting("node", field.name, shown, place or "default", is_secret)
        yield Setting("plumtree", "preset", self.preset, self.places.get("preset", "default"))
        preset, default = make_preset(PlumtreeConfig, self.preset), PlumtreeConfig()
        for path in sorted(PROTOCOL_PATHS, key=lambda path: "." in path):
            part, dot, key = path.rpartition(".")
            value, of_preset, of_default = (
                getattr(getattr(config, part) if dot else config, key)
                for config in (self.config, preset, default)
            )
            unwritten = "default" if of_preset == of_default else f"preset {self.preset}"
            yield Setting(f"plumtree{dot}{part}", key, value, self.places.get(path, unwritten))


def _redacted(value: object) -> object:
    """Return a value without the credentials that a wrong one, such as a URL, may have."""
    return redact(value) if isinstance(value, str) else value


def _settle(written: Paths) -> NodeSettings:
    """Return the settings of the node. An empty text stands for the default."""
    values: dict[str, Any] = {}
    for field in attrs.fields(NodeSettings):
        each = written.get(f"node.{field.name}")
        if each is None or each.value == "":
            continue
        if field.name == "seeds":
            values["seeds"] = _entries(each, split_list, '["10.0.0.5:7946"]')
        elif field.name == "socket_group":
            values["socket_group"] = _entries(each, split_groups, '["web", "ops=operate"]')
        elif field.name == "http_names":
            with naming_places({field.name: each.place}, always=True):
                names = _entries(each, host_names, '["node-5.example"]')
                values["http_names"] = ",".join(names)
        elif type(each.value) is not str:
            raise refusal(each.subject, each.value, "a text")
        else:
            values[field.name] = each.value
    with naming_places({name: written[f"node.{name}"].place for name in values}):
        return NodeSettings(**values)


def _entries(
    written: Written, split: Callable[[str], tuple[str, ...]], like: str
) -> tuple[str, ...]:
    """Return the entries of a list, or of one text. `split` finds those in a text."""
    value = [written.value] if type(written.value) is str else written.value
    if not isinstance(value, list | tuple) or not all(type(each) is str for each in value):
        raise refusal(written.subject, written.value, f"a list like {like}")
    for each in value:
        if why := unfilled(each):
            raise ConfigError(f"{written.subject} has {quote(each)}: {why}")
    # Redact first, because a password may contain a separator.
    return tuple(dict.fromkeys(entry for each in value for entry in split(redact(each))))
