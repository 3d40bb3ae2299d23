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
    address = urlsplit(node)
    if address.scheme != "https" and not _is_loopback(address.hostname):
        raise ValueError(f"a token for {node} needs https")
    return {"Authorization": f"Bearer {token}"}


def _is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False
