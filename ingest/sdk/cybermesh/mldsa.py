"""ML-DSA (FIPS 204) from the `cryptography` package.

The context is always empty, because the signed message contains the domain. A wrong length makes a signature invalid
and raises no exception.
"""

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import mldsa

EMPTY_CONTEXT = b""

# The library's public and private key types, by wire algorithm number.
LEVELS = {
    2: (mldsa.MLDSA44PublicKey, mldsa.MLDSA44PrivateKey),
    3: (mldsa.MLDSA65PublicKey, mldsa.MLDSA65PrivateKey),
    4: (mldsa.MLDSA87PublicKey, mldsa.MLDSA87PrivateKey),
}


def is_valid(algorithm: int, key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether a signature is valid under a public key."""
    try:
        LEVELS[algorithm][0].from_public_bytes(key).verify(signature, message, EMPTY_CONTEXT)
    except (InvalidSignature, ValueError):
        return False
    return True


def private_key(algorithm: int, seed: bytes):
    """Derives a private key from a 32-byte seed."""
    return LEVELS[algorithm][1].from_seed_bytes(seed)


def sign(private, message: bytes) -> bytes:
    """Signs a message. Signing is hedged, so each call returns different bytes."""
    return private.sign(message, EMPTY_CONTEXT)
