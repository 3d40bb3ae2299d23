"""Turns an API key or a JWT into the header of a request to a node."""

from ipaddress import ip_address
from urllib.parse import urlsplit


def token_headers(node: str, token: str | None) -> dict:
    """Returns the headers for a node's URL. A token for another machine without https raises `ValueError`."""
    if token is None:
        return {}
    # The HTTP library would quote an invalid header, and thus the secret, in its error.
    if not token or not all("!" <= character <= "~" for character in token):
        raise ValueError("a token is one word of printable ASCII")
    if not is_protected(node):
        raise ValueError(f"a token for {node} needs https")
    return {"Authorization": f"Bearer {token}"}


def is_protected(url: str) -> bool:
    """Returns whether a URL uses https or stays on this machine."""
    address = urlsplit(url)
    return address.scheme == "https" or _is_loopback(address.hostname)


def _is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False
