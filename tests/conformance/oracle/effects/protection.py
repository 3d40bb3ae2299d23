"""Protected subjects: fixed ranges, listed subjects, and all IPv6 embeddings of their IPv4 addresses."""

from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network

from .subjects import contains, network, normalize

FIXED = [
    ip_network(text)
    for text in (
        "0.0.0.0/32",
        "127.0.0.0/8",
        "169.254.0.0/16",
        "224.0.0.0/4",
        "255.255.255.255/32",
        "::/128",
        "::1/128",
        "fe80::/10",
        "ff00::/8",
    )
]

# The IPv6 prefixes that are followed by an embedded IPv4 address.
EMBEDDINGS = [ip_network(text) for text in ("::ffff:0:0/96", "::/96", "64:ff9b::/96", "2002::/16")]

SHORTEST = {4: 8, 6: 24}


class Protection:
    """The subjects that no rule denies or quarantines."""

    def __init__(self, listed):
        # An entry that is invalid for its kind protects its exact text.
        subjects = [normalize(kind, value) or (kind, value) for kind, value in listed]
        self.named = set(subjects)
        fitting = [subject for subject in subjects if normalize(*subject) is not None]
        self.hosts = [subject for subject in fitting if subject[0] == "host"]
        listed_networks = [found for found in map(network, fitting) if found is not None]
        self.networks = [every for found in FIXED + listed_networks for every in (found, *inside(found))]
        self.covers = cache(self._covers)

    def _covers(self, subject) -> bool:
        """Returns whether a canonical subject is protected."""
        if subject[0] == "validator" or subject in self.named:
            return True
        if any(contains(host, subject) or contains(subject, host) for host in self.hosts):
            return True
        own = network(subject)
        return own is not None and any(map(self._covers_network, [own, *inside(own)]))

    def _covers_network(self, own) -> bool:
        if own.prefixlen < SHORTEST[own.version]:
            return True
        return any(own.overlaps(other) for other in self.networks)


def is_wider(subject, ipv4: int, ipv6: int) -> bool:
    """Returns whether a subject is a prefix shorter than these lengths, also in an embedding of IPv4."""
    own = network(subject)
    return own is not None and any(
        one.prefixlen < {4: ipv4, 6: ipv6}[one.version] for one in (own, *inside(own))
    )


@cache
def family_of(subject) -> str:
    """Returns the family of a subject (section 12)."""
    own = network(subject)
    if own is None:
        return "other"
    is_ipv4 = own.version == 4 or any(
        own.subnet_of(prefix) for prefix in EMBEDDINGS if prefix.prefixlen == 96
    )
    return "ipv4" if is_ipv4 else "ipv6"


def site_of(subject):
    """Returns the /48 that contains a subject of the family IPv6, or None."""
    if family_of(subject) != "ipv6" or network(subject).prefixlen < 48:
        return None
    return "cidr", str(network(subject).supernet(new_prefix=48))


def inside(found) -> list:
    """Returns the IPv4 prefixes embedded in a prefix. A prefix wider than an embedding covers all of IPv4."""
    # An IPv4 network never overlaps an embedding, because Python compares networks only within one version.
    return [_part(found, embedding) for embedding in EMBEDDINGS if found.overlaps(embedding)]


def _part(found: IPv6Network, embedding: IPv6Network) -> IPv4Network:
    length = min(32, max(0, found.prefixlen - embedding.prefixlen))
    bits = int(found.network_address) >> (96 - embedding.prefixlen) & 0xFFFF_FFFF
    return IPv4Network((bits >> (32 - length) << (32 - length), length))
