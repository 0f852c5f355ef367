"""The flags that configure a node, for all commands that take them, and the type of file names."""

from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar

import attrs
import click

from plumtree_quic.config import (
    PRESETS,
    PROTOCOL_PATHS,
    NodeSettings,
    Settings,
    Written,
    flag_of,
    parse_duration,
    unknown,
)
from plumtree_quic.config.normalize import expand_path
from plumtree_quic.errors import ConfigError, quote

_Command = TypeVar("_Command", bound=Callable[..., Any])

_FLAGS = {
    field.name: flag for field in attrs.fields(NodeSettings) if (flag := flag_of(field)) is not None
}


def file_path(text: str) -> str:
    """The type of a flag that names a file. The shell does not replace the ``~`` in
    ``--out=~/certs``.
    """
    try:
        return expand_path(text).path
    except ConfigError as error:
        raise click.BadParameter(str(error))


def seconds(low: float, high: float) -> Callable[[object], float]:
    """The type of a flag that is a duration, like 5, 500ms or 2m."""

    def duration(text: object) -> float:
        try:
            value = parse_duration(str(text))
        except ConfigError as error:
            raise click.BadParameter(str(error))
        if not low <= value <= high:
            raise click.BadParameter(f"{text} is not in the range {low:g} to {high:g} s")
        return value

    return duration


def with_options(command: _Command, options: Sequence[Callable[[_Command], _Command]]) -> _Command:
    """Give a command these options, which its help lists in this order."""
    for option in reversed(options):
        command = option(command)
    return command


def settings_flags(command: _Command, without: Collection[str] = ()) -> _Command:
    """Give a command the flags of all settings but `without`. The command passes them to
    `read_settings`.
    """
    options = [
        click.option(
            "--config",
            "config",
            metavar="FILE",
            help="A TOML file with settings. Arguments and variables win over it.",
        )
    ]
    for field in attrs.fields(NodeSettings):
        if field.name in _FLAGS and field.name not in without:
            options.append(
                click.option(
                    _FLAGS[field.name],
                    field.name,
                    metavar=field.metadata["metavar"],
                    multiple=field.type == tuple[str, ...],
                    help=field.metadata["told"],
                )
            )
    options += [
        click.option(
            "--preset",
            type=click.Choice(PRESETS),
            help="The protocol's settings for this kind of network. Default: default.",
        ),
        click.option(
            "--set",
            "fields",
            metavar="FIELD=VALUE",
            multiple=True,
            help="A field of the protocol, like linger=2ms. May be repeated.",
        ),
    ]
    return with_options(command, options)


def read_settings(flags: dict[str, Any]) -> Settings:
    """Return the settings from these flags, the environment and the file.

    Raises:
        ConfigError: as `Settings.read`.
    """
    written = {
        f"node.{name}": Written(flags[name], flag)
        for name, flag in _FLAGS.items()
        if flags.get(name) not in (None, ())
    }
    for name in ("config", "preset"):
        if flags[name] is not None:
            written[name] = Written(flags[name], f"--{name}")
    for field in flags["fields"]:
        name, separator, value = field.partition("=")
        # Until the name is known to be a field, the value may be a password.
        if not separator:
            raise ConfigError("--set: expected FIELD=VALUE, e.g. ihave_interval=50ms")
        path = name.strip().lower().replace("__", ".")
        if path not in PROTOCOL_PATHS and path != "preset":
            known = {each: each for each in PROTOCOL_PATHS}
            raise unknown("--set: unknown field", path, _FLAGS | known)
        place = f"--set {quote(field)}"
        written[path] = Written(value, place, f"{place}: {path}")
    return Settings.read(arguments=written)
