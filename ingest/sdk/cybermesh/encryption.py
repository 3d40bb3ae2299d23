"""Encrypts and decrypts payloads by HPKE, with MLKEM768-X25519, HKDF-SHA256 and AES-256-GCM.

A ciphertext opens only in an event with the same network, tenant, producer, stream and number.
"""

import hashlib
import hmac
import re

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric import mlkem, x25519
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .event_rules import ENCAPSULATION_BYTES
from .events import chunks, read_event
from .hashes import PAYLOAD, sha256
from .key_file import BEGIN, END, FORMAT, open_block, read_private
from .refusal import Refusal, ensure

SUITE = hpke.Suite(hpke.KEM.MLKEM768_X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
KEY_FILE = re.compile(
    r"(CyberMesh reader keys\nversion: 1\n(?:period: [0-9]+ [0-9]+ [0-9a-f]{64}\n)*)seeds: ((?:[0-9a-f]{2})+)\n\n"
    rf"(?:open: ([0-9a-f]{{64}})|{BEGIN}([^-]+){END})\n?"
)


def encrypt(reader: str, key: bytes, plaintext: bytes, event) -> None:
    """Sets the payload of an event that has its number to a ciphertext for the reader's public key."""
    try:
        halves = (
            mlkem.MLKEM768PublicKey.from_public_bytes(key[:-32]),
            x25519.X25519PublicKey.from_public_bytes(key[-32:]),
        )
        sealed = SUITE.encrypt(plaintext, hpke.MLKEM768X25519PublicKey(*halves), _info(event))
    except ValueError:
        raise Refusal("reader.no_key", f"the reader {reader} has an invalid key; register new keys") from None
    encapsulation, event.payload = sealed[:ENCAPSULATION_BYTES], sealed[ENCAPSULATION_BYTES:]
    event.content_type, event.content_sha256 = (
        event.content_type or "application/octet-stream",
        sha256(event.payload),
    )
    encryption = event.encryption
    encryption.scheme, encryption.reader = 1, reader
    encryption.recipient, encryption.encapsulation = sha256(key), encapsulation


class ReaderKeys:
    """The private keys of a reader, from a file of `cybermesh key create --role reader`."""

    def __init__(self, path: str, passphrase: str | None = None):
        found = KEY_FILE.fullmatch(read_private(path))
        ensure(found is not None, FORMAT, f"{path} is damaged, or is not the key file of a reader")
        head, sealed, open_key, block = found.groups()
        file_key = bytes.fromhex(open_key) if open_key else open_block(block, passphrase).seed()
        cipher = AESGCM(sha256(b"cybermesh reader file 1" + file_key))
        try:
            seeds = cipher.decrypt(bytes(12), bytes.fromhex(sealed), head.encode())
        except InvalidTag:
            raise Refusal(FORMAT, f"{path} was altered; restore it from a backup") from None
        recipients = [bytes.fromhex(line[-64:]) for line in head.splitlines()[2:]]
        self._keys = dict(zip(recipients, map(private_key, chunks(seeds, 32))))

    def decrypt(self, event: bytes, person: bytes | None = None) -> bytes:
        """Returns the payload of an encoded event whose proof or signature the caller has verified.

        A payload about a person also needs the 32 bytes of that person's secret. A clear payload is returned as it is.
        """
        decoded = read_event(event)
        encryption, info = decoded.encryption, _info(decoded)
        if encryption is None:
            return decoded.payload
        key = self._keys.get(encryption.recipient)
        ensure(
            key is not None,
            "payload.unreadable",
            f"the file lacks this key of the reader {encryption.reader}",
        )
        try:
            opened = SUITE.decrypt(encryption.encapsulation + decoded.payload, key, info)
            if not encryption.person:
                return opened
            ensure(
                bool(person), "payload.erased", f"the payload also needs the secret of {encryption.person}"
            )
            return AESGCM(hmac.digest(person, b"payload", "sha256")).decrypt(opened[:12], opened[12:], info)
        except (InvalidTag, ValueError):
            note = "the ciphertext was changed or made for another event, or the person's secret is wrong"
            raise Refusal("payload.unreadable", note) from None


def private_key(seed: bytes):
    """Expands the seed of a period, as X-Wing does."""
    both = hashlib.shake_256(seed).digest(96)
    halves = (
        mlkem.MLKEM768PrivateKey.from_seed_bytes(both[:64]),
        x25519.X25519PrivateKey.from_private_bytes(both[64:]),
    )
    return hpke.MLKEM768X25519PrivateKey(*halves)


def _info(event) -> bytes:
    names = f"{PAYLOAD}\0{event.network}\0{event.tenant}\0".encode()
    return names + event.producer + event.stream.to_bytes(4, "big") + event.seq.to_bytes(8, "big")
