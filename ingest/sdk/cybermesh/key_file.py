"""Reads the private and public key files that `cybermesh key create` creates.

An encrypted private file starts with a header (title, version, role, kid, seal). Each key follows with its use, the
SHA-256 of its public key and an encrypted PKCS#8 block (PBES2, scrypt) of its 32-byte seed.

The encryption is not authenticated, but an altered block decrypts to a key that does not match its hash. The checksum
binds role, uses and keys, so no block can be swapped, relabelled or omitted.

An open file (`cybermesh dev`, `--open-keys`) has no passphrase and contains one seed from which all keys derive.

- `key_file.mode` means that users other than the owner can access the file.
- `key_file.format` means that the file is malformed or above 64 KiB, or that its key derivation is not scrypt with
  an acceptable cost. The cost is checked before the derivation runs.
- `key_file.passphrase` means that the passphrase is missing or wrong.
- `key.token` means that the Ed25519 key is in a PKCS#11 token, which the kit cannot use.
"""

import base64
import binascii
import json
import os
import re
import stat

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from . import hashes, mldsa
from .keyring import ROLES, USES, KeySet, PrivateKey, from_seeds, uses
from .keys import ED25519, ML_DSA_44, ML_DSA_65, ML_DSA_87, NAMES, KeyList
from .refusal import Refusal, ensure

FORMAT = "key_file.format"
TITLE = "CyberMesh private keys"
OPEN_TITLE = "CyberMesh open keys"
OPEN_FILE = re.compile(
    OPEN_TITLE + r"\nversion: 1\nrole: (\w+)\nml-dsa: (44|65|87)\nseed: ([0-9a-fA-F]{64})$"
)
BEGIN = "-----BEGIN ENCRYPTED PRIVATE KEY-----"
END = "-----END ENCRYPTED PRIVATE KEY-----"

FILE_BYTES_MAX = 64 * 1024
# A validator has three keys, the most of any role. Each block costs one key derivation.
BLOCKS_MAX = 3
# A cost below 2^14 protects the passphrase poorly. A cost above 256 MiB could exhaust the reader's memory.
COST_MIN, MEMORY_MAX = 1 << 14, 256 * 1024 * 1024
SCRYPT = bytes.fromhex("2b06010401da47040b")
PBES2 = bytes.fromhex("2a864886f70d01050d")
SEQUENCE, INTEGER, OCTETS, OBJECT = 0x30, 0x02, 0x04, 0x06


def open_key_file(path: str, passphrase: str | None = None) -> KeySet:
    """Reads a private key file. Only an encrypted file needs a passphrase."""
    return parse_private(read_private(path), passphrase)


def read_private(path: str) -> str:
    """Returns the text of a file that only its owner can access."""
    # The checks use the open descriptor, so the file cannot be swapped between check and read.
    with open(path, "rb") as file:
        facts = os.fstat(file.fileno())
        ensure(stat.S_ISREG(facts.st_mode), FORMAT, f"{path} is not a regular file")
        ensure(facts.st_mode & 0o077 == 0, "key_file.mode", f"{path} has mode {facts.st_mode & 0o777:o}")
        return _text(file.read(FILE_BYTES_MAX + 1))


def parse_private(text: str, passphrase: str | None = None) -> KeySet:
    """Parses the keys from the text of a private key file."""
    if text.startswith(OPEN_TITLE):
        return _parse_open(text)
    head, blank, rest = text.partition("\n\n")
    lines = head.split("\n")
    ensure(
        blank != "" and lines[:2] == [TITLE, "version: 1"] and len(lines) >= 5,
        FORMAT,
        "invalid key file header",
    )
    role, kid, stored = (_value(line, label) for line, label in zip(lines[2:], ("role: ", "kid: ", "seal: ")))
    ensure(role in ROLES, FORMAT, "unknown role")
    ensure(
        "\nuri: pkcs11:" not in rest, "key.token", "the kit cannot use a key in a token: let the gateway sign"
    )
    ensure(rest.count(BEGIN) <= BLOCKS_MAX, FORMAT, "more keys than any role has")
    keys = []
    while rest.strip():
        facts, begin, rest = rest.partition(BEGIN)
        body, end, rest = rest.partition(END)
        ensure(begin != "" and end != "", FORMAT, "incomplete key block")
        key = open_block(body, passphrase)
        keys.append((_check_facts(facts, key), key))
    ensure(
        checksum(role, keys).hex() == stored.lower(), FORMAT, "role, uses or keys do not match the checksum"
    )
    found = KeySet(role, keys)
    ensure(found.key_list.kid().hex() == kid.lower(), FORMAT, "the keys do not match the header")
    return found


def _parse_open(text: str) -> KeySet:
    found = OPEN_FILE.match(text.replace("\r\n", "\n"))
    ensure(found is not None and found[1] in ROLES, FORMAT, "a damaged file of open keys")
    role, level, seed = found.groups()
    prefix = b"cybermesh/open-key/v1\0" + bytes.fromhex(seed)
    seeds = [hashes.sha256(prefix + number.to_bytes(4, "big")) for number in range(len(uses(role)))]
    return from_seeds(role, seeds, {"44": ML_DSA_44, "65": ML_DSA_65, "87": ML_DSA_87}[level])


def read_passphrase(path: str | None) -> str | None:
    """Reads the passphrase from a file, if a file is given."""
    if path is None:
        return None
    with open(path, encoding="utf-8") as file:
        return file.read().removesuffix("\n").removesuffix("\r")


def checksum(role: str, keys) -> bytes:
    """Returns a hash that binds role, uses and keys. Computing the hash requires every seed."""
    data = f"cybermesh key file 1 {role} {len(keys)}\n".encode("ascii")
    for use, key in keys:
        data += key.seed() + hashes.sha256(key.public()) + f"{use} {NAMES[key.algorithm]}\n".encode("ascii")
    return hashes.sha256(data)


def read_public_file(path: str) -> KeyList:
    """The key list of a public key file (JSON): the keys that sign, with the kid that the file states."""
    try:
        with open(path, "rb") as file:
            content = json.loads(_text(file.read(FILE_BYTES_MAX + 1)))
        ensure(
            content["version"] == 1 and content["role"] in ROLES, FORMAT, "another version or an unknown role"
        )
        ensure(content.keys() == {"version", "role", "kid", "keys"}, FORMAT, "unknown or missing fields")
        numbers = {name: number for number, name in NAMES.items()}
        signing = []
        for key in content["keys"]:
            ensure(key.keys() == {"use", "algorithm", "key"} and key["use"] in USES, FORMAT, "an unknown key")
            if key["use"] == "sign":
                signing.append((numbers[key["algorithm"]], hashes.from_hex(key["key"])))
        stated = content["kid"]
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Refusal(FORMAT, f"invalid public key file: {error}") from None
    key_list = KeyList.of(signing)
    ensure(key_list.kid().hex() == stated, FORMAT, "the kid does not match the keys")
    return key_list


def _text(data: bytes) -> str:
    ensure(len(data) <= FILE_BYTES_MAX, FORMAT, "the file is too large for a key file")
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        raise Refusal(FORMAT, "the file is not UTF-8") from None


def _value(line: str, label: str) -> str:
    ensure(line.startswith(label), FORMAT, f"no line `{label.strip()}`")
    return line[len(label) :]


def _check_facts(facts: str, key: PrivateKey) -> str:
    lines = [line.strip() for line in facts.split("\n") if line.strip()]
    ensure(len(lines) >= 2, FORMAT, "a key without use or public key")
    use, public = _value(lines[0], "use: "), _value(lines[1], "public: ")
    ensure(use in USES, FORMAT, "a key without a known use")
    ensure(public == hashes.sha256(key.public()).hex(), FORMAT, "a key is not the one its header names")
    return use


def open_block(body: str, passphrase: str | None) -> PrivateKey:
    """Decrypts the text between the two lines that frame a key."""
    ensure(passphrase is not None, "key_file.passphrase", "the key file is encrypted: give its passphrase")
    try:
        encrypted = base64.b64decode("".join(body.split()), validate=True)
    except binascii.Error:
        raise Refusal(FORMAT, "a damaged key block") from None
    _check_cost(encrypted)
    try:
        found = serialization.load_der_private_key(encrypted, passphrase.encode("utf-8"))
    except (ValueError, TypeError):
        raise Refusal("key_file.passphrase", "wrong passphrase, or the file was altered") from None
    except UnsupportedAlgorithm:
        raise Refusal(FORMAT, "a key of an unknown algorithm") from None
    if isinstance(found, Ed25519PrivateKey):
        return PrivateKey(ED25519, found.private_bytes_raw())
    for algorithm, (_, private) in mldsa.LEVELS.items():
        if isinstance(found, private):
            return PrivateKey(algorithm, found.private_bytes_raw())
    raise Refusal(FORMAT, "a key of an unknown algorithm")


def _check_cost(encrypted: bytes) -> None:
    """Checks the key derivation cost before decrypting, because the untrusted file specifies that cost."""
    scheme = _parts(encrypted, SEQUENCE, 2, inside=True)[0]
    ensure(_parts(scheme[1], OBJECT, 2)[0][1] == PBES2, FORMAT, "a key block of another scheme")
    derivation = _parts(_parts(scheme[1], OBJECT, 2)[1][1], SEQUENCE, 2)[0]
    name, parameters = _parts(derivation[1], OBJECT, 2)[:2]
    ensure(name[1] == SCRYPT, FORMAT, "a key block that is not encrypted with scrypt")
    numbers = [int.from_bytes(value, "big") for _, value in _parts(parameters[1], OCTETS, 4)]
    cost, size, parallel = numbers[1:4]
    sane = cost >= COST_MIN and cost & (cost - 1) == 0 and size > 0 and parallel == 1
    sane = sane and 128 * size * cost <= MEMORY_MAX
    ensure(sane, FORMAT, "key-derivation costs outside sane bounds")


def _parts(data: bytes, first: int, least: int, inside: bool = False):
    """Parses a DER sequence into at least `least` (type, content) pairs, starting with type `first`."""
    parts, at = [], 0
    while at < len(data):
        ensure(at + 2 <= len(data), FORMAT, "a damaged key block")
        kind, length, at = data[at], data[at + 1], at + 2
        if length >= 0x80:
            width = length & 0x7F
            length, at = int.from_bytes(data[at : at + width], "big"), at + width
        ensure(at + length <= len(data), FORMAT, "a damaged key block")
        parts.append((kind, data[at : at + length]))
        at += length
    if inside:
        ensure(len(parts) == 1 and parts[0][0] == SEQUENCE, FORMAT, "a damaged key block")
        return _parts(parts[0][1], first, least)
    ensure(len(parts) >= least and parts[0][0] == first, FORMAT, "a damaged key block")
    return parts
