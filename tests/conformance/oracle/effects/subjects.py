"""Normalizes and validates subjects (section 5)."""

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network

# The kinds that have a score, and the subset that allows requested rules.
SCORED = frozenset(
    ("ip", "cidr", "host", "user", "service", "process", "file", "device", "producer", "validator")
)
RULED = SCORED - {"producer", "validator"}

FILE_DIGITS = (32, 40, 64, 96, 128)
HOST_MAX = 253
LENGTH = re.compile(r"(0|[1-9][0-9]{0,2})\Z")
LABEL = re.compile(r"[a-z0-9_-]{1,63}\Z")
HEX = re.compile(r"[0-9a-f]+\Z")
DIGITS = re.compile(r"[0-9]+\Z")


def normalize(kind: str, value: str):
    """Returns the canonical (kind, value), or None if the value is invalid for the kind."""
    if kind == "ip":
        return _ip(value)
    if kind == "cidr":
        return _cidr(value)
    if kind == "host":
        return _host(value)
    if kind == "file":
        return _hex(kind, value, FILE_DIGITS)
    if kind == "producer":
        return _hex(kind, value, (64,))
    if kind in SCORED:
        trimmed = value.strip(" ")
        return (kind, trimmed) if trimmed else None
    return kind, value


def network(subject):
    """Returns the network of a canonical `ip` or `cidr` subject, or None."""
    kind, value = subject
    return ip_network(value) if kind in ("ip", "cidr") else None


def of_attacker(subject):
    """Returns the /64 of an address in 2000::/3 outside Teredo, and any other subject unchanged."""
    if (
        subject[0] == "ip"
        and contains(("cidr", "2000::/3"), subject)
        and not contains(("cidr", "2001::/32"), subject)
    ):
        return "cidr", str(network(subject).supernet(new_prefix=64))
    return subject


def is_wildcard(subject) -> bool:
    """Returns whether a canonical subject stands for all names below a domain."""
    return subject[0] == "host" and subject[1].startswith("*.")


def contains(outer, inner) -> bool:
    """Returns whether two canonical subjects are equal, or the first is a prefix or wildcard around the second."""
    if is_wildcard(outer):
        return inner[0] == "host" and inner[1].endswith(outer[1][1:])
    wide, narrow = network(outer), network(inner)
    if wide is None or narrow is None:
        return outer == inner
    return wide.version == narrow.version and narrow.subnet_of(wide)


def _address(text: str):
    """Parses an address, converting a mapped address to IPv4."""
    if "%" in text:
        return None
    try:
        if ":" not in text:
            return IPv4Address(text)
        address = IPv6Address(text)
    except ValueError:
        return None
    return address.ipv4_mapped or address


def _ip(text: str):
    address = _address(text)
    return None if address is None else ("ip", str(address))


def _cidr(text: str):
    written, slash, digits = text.partition("/")
    if not slash or not LENGTH.match(digits) or _address(written) is None:
        return None
    # The length refers to the address as written, so a mapped address is not converted yet.
    kind, bits = (IPv6Address, 128) if ":" in written else (IPv4Address, 32)
    length = int(digits)
    if length > bits:
        return None
    cleared = int(kind(written)) >> (bits - length) << (bits - length)
    if bits == 128 and length >= 96 and cleared >> 32 == 0xFFFF:
        cleared, length, bits = cleared & 0xFFFF_FFFF, length - 96, 32
    found = IPv6Network((cleared, length)) if bits == 128 else IPv4Network((cleared, length))
    return ("ip", str(found.network_address)) if length == bits else ("cidr", str(found))


def _host(text: str):
    host = text.lower().removesuffix(".")
    address = _ip(host)
    if address is not None:
        return address
    labels = host.split(".")
    if labels[0] == "*" and len(labels) > 2:
        del labels[0]
    fits = len(host) <= HOST_MAX and all(LABEL.match(label) for label in labels)
    if not fits or DIGITS.match(labels[-1]) or labels[-1].startswith("0x"):
        return None
    return "host", host


def _hex(kind: str, text: str, digits):
    low = text.lower()
    return (kind, low) if len(low) in digits and HEX.match(low) else None
