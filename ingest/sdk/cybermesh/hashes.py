"""Domain separation for hashes and signatures.

A hash or signature made for one purpose must be useless for any other purpose. Hashes are therefore tagged, and
signed bytes use the DSSE pre-authentication encoding. Plain SHA-256 is used only where a standard requires it.
"""

import hashlib

ZERO = bytes(32)

BUNDLE = "cybermesh/bundle/v1"
BUNDLE_ID = "cybermesh/bundle-id/v1"
SEAL = "cybermesh/seal/v1"
EVENT_ID = "cybermesh/event-id/v1"
PAYLOAD = "cybermesh/payload/v1"
KID = "cybermesh/kid/v1"
GENESIS = "cybermesh/genesis/v1"
GENESIS_CONTENT = "cybermesh/genesis-content/v1"
HEADS = "cybermesh/heads/v1"
DECISION = "cybermesh/decision/v1"
ATTESTATION = "cybermesh/attestation/v1"
VALIDATOR_SET = "cybermesh/validator-set/v1"


def sha256(data: bytes) -> bytes:
    """Plain SHA-256."""
    return hashlib.sha256(data).digest()


def from_hex(text: str) -> bytes:
    """Decodes hex digits. Whitespace and other characters raise `ValueError`."""
    data = bytes.fromhex(text)
    if len(text) != 2 * len(data):
        raise ValueError("hex must not contain whitespace")
    return data


def tagged(domain: str, data: bytes) -> bytes:
    """Hashes domain, a zero byte and data. No domain contains a zero byte, so the input is unambiguous."""
    return sha256(domain.encode("ascii") + b"\x00" + data)


def pae(domain: str, body: bytes) -> bytes:
    """Returns the signed bytes: domain and body, each prefixed with its decimal length."""
    return f"DSSEv1 {len(domain)} {domain} {len(body)} ".encode("ascii") + body
