"""Ed25519 verification. The code handles only public data and is not constant-time.

- `is_valid_zip215` is the rule for producers. The scalar s is below the group order. A and R may be any encoding of
  a curve point, including y above the prime and a negative x = 0. The equation is cofactored, [8][s]B = [8]R +
  [8][k]A, so single and batch verification agree.
- `is_valid_strict` is the rule for validators. The scalar s is below the group order, A and R are not of
  small order, and R's bytes equal the encoding of [s]B - [k]A. Such signatures are not malleable.

Both signature rules compute k from R and A as received. Points are (X, Y, Z, T) with x = X/Z, y = Y/Z and T = XY/Z,
on -x^2 + y^2 = 1 + d x^2 y^2 over 2^255 - 19.
"""

import hashlib

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

P = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P) % P
SQRT_MINUS_ONE = pow(2, (P - 1) // 4, P)
NEUTRAL = (0, 1, 1, 0)


def is_valid_zip215(key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether a producer's signature is valid."""
    read = _read(key, message, signature)
    if read is None:
        return False
    a, r, s, k = read
    difference = _add(_combine(s, k, _negative(a)), _negative(r))
    return _is_neutral(_times_cofactor(difference))


def is_valid_strict(key: bytes, message: bytes, signature: bytes) -> bool:
    """Returns whether the signature of a validator is valid."""
    read = _read(key, message, signature)
    if read is None:
        return False
    a, r, _, _ = read
    if _is_neutral(_times_cofactor(a)) or _is_neutral(_times_cofactor(r)):
        return False
    # The library checks the same equation much faster, and each height has a quorum of signatures.
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature:
        return False
    return True


def _read(key: bytes, message: bytes, signature: bytes):
    """Returns A, R, s and k, or None if a length, s or an encoding is invalid."""
    if len(key) != 32 or len(signature) != 64:
        return None
    s = int.from_bytes(signature[32:], "little")
    a, r = _decode(key), _decode(signature[:32])
    if s >= ORDER or a is None or r is None:
        return None
    digest = hashlib.sha512(signature[:32] + key + message).digest()
    return a, r, s, int.from_bytes(digest, "little") % ORDER


def _decode(data: bytes):
    """Decodes a point from a possibly non-canonical encoding, or returns None if no point has this y."""
    if len(data) != 32:
        return None
    number = int.from_bytes(data, "little")
    sign, y = number >> 255, (number & (1 << 255) - 1) % P
    u, v = (y * y - 1) % P, (D * y * y + 1) % P
    # The denominator v is never zero, because -1/d is not a square.
    square = u * pow(v, -1, P) % P
    x = pow(square, (P + 3) // 8, P)
    if x * x % P != square:
        x = x * SQRT_MINUS_ONE % P
    if x * x % P != square:
        return None
    if x & 1 != sign:
        x = -x % P
    return (x, y, 1, x * y % P)


def _add(one, other):
    # The addition formula is complete, so it also handles equal, opposite and small-order points.
    (x1, y1, z1, t1), (x2, y2, z2, t2) = one, other
    a, b = (y1 - x1) * (y2 - x2) % P, (y1 + x1) * (y2 + x2) % P
    c, d = 2 * D * t1 * t2 % P, 2 * z1 * z2 % P
    e, f, g, h = b - a, d - c, d + c, b + a
    return (e * f % P, g * h % P, f * g % P, e * h % P)


def _double(point):
    x, y, z, _ = point
    a, b, c = x * x % P, y * y % P, 2 * z * z % P
    e, g = (x + y) * (x + y) - a - b, b - a
    f, h = g - c, -a - b
    return (e * f % P, g * h % P, f * g % P, e * h % P)


def _negative(point):
    x, y, z, t = point
    return (-x % P, y, z, -t % P)


def _is_neutral(point) -> bool:
    x, y, z, _ = point
    return x % P == 0 and (y - z) % P == 0


def _times_cofactor(point):
    return _double(_double(_double(point)))


BASE = _decode((4 * pow(5, -1, P) % P).to_bytes(32, "little"))


def _combine(s: int, k: int, point):
    """Computes [s]B + [k]point in one double-and-add pass."""
    sums = (None, BASE, point, _add(BASE, point))
    total = NEUTRAL
    for bit in range(max(s.bit_length(), k.bit_length()) - 1, -1, -1):
        total = _double(total)
        chosen = sums[(s >> bit & 1) | (k >> bit & 1) << 1]
        if chosen is not None:
            total = _add(total, chosen)
    return total
