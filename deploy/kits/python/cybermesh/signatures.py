"""Validates and verifies the signature lists of protobuf messages.

This module applies the strict rule for administrators, operators and custodians. `event` verifies the signatures of
producers.
"""

from collections import namedtuple

from .keys import NAMES, SIGNATURE_BYTES, KeyList, signature_is_valid
from .limits import SIGNATURES_MAX
from .messages import SIGNATURE
from .refusal import ensure
from .schema import ascending

# One component of a hybrid signature, with a known algorithm and the correct length.
Half = namedtuple("Half", "kid algorithm signature")

LIST = "authn.deny.signature_list"


def halves(listed, most: int):
    """Parses a signature list, checking algorithms, lengths and strict order by (kid, algorithm)."""
    ensure(1 <= len(listed) <= most, LIST, f"{len(listed)} signatures")
    for one in listed:
        ensure(len(one.kid) == 32, LIST, "a key id that is not 32 bytes")
        ensure(one.alg in NAMES, LIST, "an unknown signature algorithm")
        ensure(len(one.sig) == SIGNATURE_BYTES[one.alg], LIST, f"{NAMES[one.alg]} of {len(one.sig)} bytes")
    found = [Half(one.kid, one.alg, one.sig) for one in listed]
    ensure(ascending(half[:2] for half in found), LIST, "signatures are not strictly ascending")
    return found


def check_all_keys(key_list: KeyList, found, message: bytes) -> None:
    """Checks that one signer signed with every key of its key list, and with nothing else."""
    complete = [half.algorithm for half in found] == key_list.algorithms()
    ensure(complete, "authn.deny.half_missing", "the signatures do not match the keys of the key list")
    for half in found:
        valid = signature_is_valid(half.algorithm, key_list.key(half.algorithm), message, half.signature)
        ensure(valid, "authn.deny.signature", f"invalid {NAMES[half.algorithm]} signature")


def check_by_keys(key_list: KeyList, listed, message: bytes) -> None:
    """Checks a whole list against one key list."""
    found, kid = halves(listed, SIGNATURES_MAX), key_list.kid()
    ensure(all(half.kid == kid for half in found), "authn.deny.other_key", "signed by another key")
    check_all_keys(key_list, found, message)


def signature_list(kid: bytes, signed):
    """A list of (algorithm, signature) pairs in the order of the wire."""
    return [SIGNATURE.new(kid=kid, alg=algorithm, sig=signature) for algorithm, signature in sorted(signed)]
