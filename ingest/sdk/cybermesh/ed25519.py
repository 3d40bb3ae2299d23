"""The two rules for verifying Ed25519 signatures. Malformed input is invalid, and raises no exception.

- `is_valid_zip215` is the rule for producers. It accepts any encoding of A and R, and its equation is cofactored, so
  single and batch verification agree. The library wraps `ed25519-zebra`, the crate that the nodes use.
- `is_valid_strict` is the rule for validators, whose signatures must not be malleable. It matches `verify_strict` of
  `ed25519-dalek`: s is below the group order, A and R don't have small order, and R is the encoding of [s]B - [k]A.
"""

import warnings

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

try:
    from ed25519_zebra import ed_verify
except ImportError:
    ed_verify = None

P = 2**255 - 19
ORDER_8_Y = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
# The y coordinates of the eight points of order 1, 2, 4 and 8.
SMALL_ORDER_YS = {1, P - 1, 0, ORDER_8_Y, P - ORDER_8_Y}


def is_valid_zip215(key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether a producer's signature is valid."""
    if ed_verify is not None:
        return ed_verify(signature, message, key)

    # The library has no wheel for this Python. The strict rule accepts nothing that ZIP-215 refuses, and the two differ
    # only on signatures that were crafted to tell them apart.
    if is_valid_strict(key, message, signature):
        return True
    warnings.warn(
        "a producer's signature failed the strict Ed25519 rule, and the nodes may still have accepted it; "
        "install py-ed25519-zebra-bindings or use `cybermesh proof verify` to be sure"
    )
    return False


def is_valid_strict(key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether a validator's signature is valid."""
    # `cryptography` checks the rest of the rule, but accepts points of small order.
    if _has_small_order(key) or _has_small_order(signature[:32]):
        return False
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except (InvalidSignature, ValueError):
        return False
    return True


def _has_small_order(point: bytes):
    # Dropping the sign bit and reducing y also catches the six non-canonical encodings.
    return int.from_bytes(point, "little") % 2**255 % P in SMALL_ORDER_YS
