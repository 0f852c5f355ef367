"""Makes names under `.invalid` fail to resolve without querying a DNS server."""

import socket

NOT_FOUND = "Name or service not known"
_real_getaddrinfo = socket.getaddrinfo


def getaddrinfo(host, *arguments, **options):
    """A replacement for `socket.getaddrinfo`."""
    if isinstance(host, str) and host.endswith(".invalid"):
        raise socket.gaierror(socket.EAI_NONAME, NOT_FOUND)
    return _real_getaddrinfo(host, *arguments, **options)
