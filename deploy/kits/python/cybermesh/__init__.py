"""CyberMesh in Python: verifies events, certificates and receipts, and signs events.

The kit is written from the specification, not from the Rust code, so the test vectors compare two independent
implementations. The only trust anchor is a genesis hash. Every refusal has a stable code.

- `cbor`, `protobuf` and `schema` implement the encodings, and `wire_types` lists the messages.
- `hashes`, `ed25519`, `mldsa`, `keys` and `key_file` implement the cryptography.
- `event`, `certificates`, `genesis`, `access`, `receipt` and `records` verify messages.
- `kafka`, `rules`, `streams` and `tokens` connect to a cluster.
"""

from .refusal import Refusal

__all__ = ["Refusal"]
