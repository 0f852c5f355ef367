"""The settings of one node process: its addresses, files and seeds."""

from collections.abc import Sized
from typing import Any

import attrs

from plumtree_quic.config.fields import among
from plumtree_quic.config.groups import read_groups
from plumtree_quic.config.raw import PREFIX
from plumtree_quic.errors import ConfigError, redact
from plumtree_quic.ids import check_instance_name

SEEDS_MAX = 1_024
"""The most seeds in the settings, or in one call of `Node.join`."""


def check_seed_count(seeds: Sized) -> None:
    """Raise ConfigError for more than SEEDS_MAX seeds."""
    if len(seeds) > SEEDS_MAX:
        raise ConfigError(
            f"too many seeds: the limit is {SEEDS_MAX:,}; three are enough for any cluster"
        )


def _own(
    default: object,
    metavar: str,
    told: str,
    *,
    flag: str | None = "",
    variable: str = "",
    **options: Any,
) -> Any:
    """A field of NodeSettings. ``--help`` shows metavar and told.

    flag, variable: by default, the field's name makes them. A field without a flag (None) has no
    key in a configuration file, either.
    """
    metadata = {"metavar": metavar, "told": told, "flag": flag, "variable": variable}
    options.setdefault("repr", lambda value: redact(repr(value)))
    return attrs.field(default=default, metadata=metadata, **options)


def _is_instance(_settings: object, _field: object, value: object) -> None:
    if value is not None:
        check_instance_name(value)


def _are_groups(_settings: object, _field: object, value: tuple[str, ...]) -> None:
    read_groups(value)


@attrs.frozen(kw_only=True)
class NodeSettings:
    """Addresses and files of one node. Relative paths begin at the working directory.

    Each field is a flag of `plumtree-quic node` and `plumtree-quic config`, a PLUMTREE_ variable
    and a key of the table ``[node]``. A new setting needs no line elsewhere.
    """

    listen: str = _own(
        ":7946",
        "HOST:PORT",
        "The UDP address to bind. :7946, the default, is all interfaces and needs --advertise.",
    )
    advertise: str | None = _own(
        None,
        "HOST[:PORT]",
        "The address that other nodes dial. Default: that of --listen.",
        variable="PLUMTREE_ADVERTISE_ADDR",
    )
    seeds: tuple[str, ...] = _own(
        (),
        "HOST:PORT",
        "Another node, through which this one joins. May be repeated.",
        flag="--seed",
        validator=lambda _settings, _field, seeds: check_seed_count(seeds),
    )
    instance: str | None = _own(
        None,
        "auto|NAME",
        "Lets several processes share a certificate: a name that no other of them has, or auto, "
        "which takes the address.",
        validator=_is_instance,
    )
    cert: str | None = _own(None, "FILE", "This node's certificate.")
    key: str | None = _own(None, "FILE", "The file of its private key.")
    key_password: str | None = _own(None, "", "", flag=None, repr=False)
    """The password of an encrypted key. It comes from the environment alone: other users can see
    arguments, and files are often readable."""
    ca: str | None = _own(None, "FILE", "The CA of all nodes.")
    crl: str | None = _own(None, "PATH", "CRLs, one from each CA: a file or a directory.")
    crl_on_stale: str = _own(
        "open",
        "[open|closed]",
        "Accept (open, the default) or reject a certificate that no current CRL covers.",
        validator=among(("open", "closed")),
    )
    policy: str | None = _own(
        None, "FILE", "A TOML file that says who may join, relay and publish."
    )
    security_log: str | None = _own(
        None, "FILE", "A file for security events, one JSON object a line."
    )
    cluster: str = _own(
        "default",
        "NAME",
        "The cluster's name. Nodes with different names never link. Default: default.",
    )
    trust_domain: str | None = _own(
        None, "DOMAIN", "The SPIFFE trust domain. Default: that of the certificate."
    )
    state_dir: str | None = _own(
        None,
        "DIR",
        "A directory for what the node remembers, and for the socket of other commands.",
    )
    socket_group: tuple[str, ...] = _own(
        (),
        "GROUP[=RIGHT,...]",
        "Let a group of this host use the node: publish,subscribe,request (the default), operate. "
        "May be repeated.",
        validator=_are_groups,
    )
    log_format: str = _own(
        "text",
        "[text|json]",
        "The format of the log, on standard error. Default: text.",
        validator=among(("text", "json")),
    )
    log_level: str = _own(
        "warning",
        "[warning|info]",
        "What is logged. info adds links, dials and other details. Default: warning.",
        validator=among(("warning", "info")),
    )
    tracing: str | None = _own(
        None,
        "EXPORTER",
        "Send spans of sampled messages to this OpenTelemetry exporter, like otlp.",
    )
    http: str | None = _own(
        None,
        "HOST:PORT",
        "Serve the live page, status, metrics and health. :PORT is this machine only.",
    )
    http_probes: str | None = _own(
        None, "HOST:PORT", "Serve only health and metrics. :PORT is all interfaces."
    )
    http_names: str | None = _own(
        None, "HOST,...", "Other host names under which clients reach --http and --http-probes."
    )


def flag_of(field: "attrs.Attribute[Any]") -> str | None:
    """Return the flag of a field of NodeSettings; None if no argument may hold it."""
    flag = field.metadata["flag"]
    return "--" + field.name.replace("_", "-") if flag == "" else flag


def variable_of(field: "attrs.Attribute[Any]") -> str:
    """Return the environment variable of a field of NodeSettings."""
    return field.metadata["variable"] or PREFIX + field.name.upper()
