"""Runs the published vectors of HPKE, and the encrypted payloads that all implementations must open."""

import json
import tempfile
from pathlib import Path

from cryptography.hazmat.bindings._rust import openssl
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from cybermesh import ReaderKeys, Refusal
from cybermesh.encryption import encrypt, private_key
from cybermesh.event_json import event_from_fields

PUBLISHED, SHARED = (
    json.loads(Path(__file__).with_name(f"{name}_vectors.json").read_text()) for name in ("hpke", "payload")
)
KEMS = {
    0x647A: (hpke.KEM.MLKEM768_X25519, private_key),
    0x20: (hpke.KEM.X25519, X25519PrivateKey.from_private_bytes),
}
AEADS = {2: hpke.AEAD.AES_256_GCM, 3: hpke.AEAD.CHACHA20_POLY1305}
UNREADABLE = "payload.unreadable"


def failures():
    """Yields the name of each check with its failure, or None."""
    for checks in (_published, _key_files, _payloads, _fresh):
        for name, found, expected in checks():
            yield name, None if found == expected else f"{found!r:.200} instead of {expected!r:.200}"


def _published():
    # The library takes no randomness, so it can only open a vector. Its public interface takes no associated data.
    for vector in PUBLISHED["vectors"]:
        seed, enc, ct, info, aad, pt = (
            bytes.fromhex(vector[name]) for name in ("skRm", "enc", "ct", "info", "aad", "pt")
        )
        kem, key_of = KEMS[vector["kem_id"]]
        suite = hpke.Suite(kem, hpke.KDF.HKDF_SHA256, AEADS[vector["aead_id"]])
        yield vector["source"], openssl.hpke._decrypt_with_aad(suite, enc + ct, key_of(seed), info, aad), pt


def _key_files():
    def opened(*arguments):
        return _result(lambda: _keys(*arguments).decrypt(_encoded(SHARED["cases"][0])).hex())

    closed, open_text = SHARED["key_file"], SHARED["open_key_file"]
    yield (
        "a reader's file with its passphrase",
        opened(closed, SHARED["passphrase"]),
        SHARED["cases"][0]["plaintext"],
    )
    yield "a reader's file with a wrong passphrase", opened(closed, "wrong"), "key_file.passphrase"
    yield "a reader's file without its passphrase", opened(closed), "key_file.passphrase"
    yield (
        "a reader's file with a changed period",
        opened(open_text.replace("period: 1", "period: 2", 1)),
        "key_file.format",
    )
    yield "half a reader's file", opened(open_text[: len(open_text) // 2]), "key_file.format"
    yield "a reader's file that others can read", opened(open_text, None, 0o640), "key_file.mode"


def _payloads():
    keys = _keys(SHARED["open_key_file"])

    def opened(case: dict):
        return _result(
            lambda: keys.decrypt(_encoded(case), bytes.fromhex(case["person_secret"]) or None).hex()
        )

    for case in SHARED["cases"]:
        yield f"payload: {case['name']}", opened(case), case["plaintext"]
        changes = {
            name: _flipped(case[name]) for name in ("payload", "encapsulation", "recipient", "producer")
        }
        changes |= {
            "network": "other",
            "tenant": "other",
            "stream": case["stream"] + 1,
            "seq": case["seq"] + 1,
        }
        if case["person"]:
            changes["person_secret"] = _flipped(case["person_secret"])
            yield (
                f"payload: {case['name']}, without the secret",
                opened(case | {"person_secret": ""}),
                "payload.erased",
            )
        else:
            claimed = {"person": "p-" + "0" * 24, "person_secret": "00" * 32}
            yield f"payload: {case['name']}, with a claimed person", opened(case | claimed), UNREADABLE
        for name, value in changes.items():
            yield f"payload: {case['name']}, with another {name}", opened(case | {name: value}), UNREADABLE


def _fresh():
    keys, (first, second) = _keys(SHARED["open_key_file"]), SHARED["periods"]
    event, other = (_event(SHARED["cases"][0] | {"payload": ""}, None) for _ in range(2))
    yield (
        "a clear payload",
        keys.decrypt(_event(SHARED["cases"][0] | {"payload": "01"}, None).SerializeToString()),
        b"\1",
    )
    encrypt("soc", bytes.fromhex(first["key"]), b"", event)
    encrypt("soc", bytes.fromhex(second["key"]), b"", other)
    yield (
        "an empty payload of this kit",
        [keys.decrypt(one.SerializeToString()) for one in (event, other)],
        [b"", b""],
    )
    event.encryption.recipient = other.encryption.recipient
    yield "the key of another period", _result(lambda: keys.decrypt(event.SerializeToString())), UNREADABLE
    for half, key in (
        ("ML-KEM", "ff" * 1184 + first["key"][-64:]),
        ("X25519", first["key"][:-64] + "00" * 32),
    ):
        yield (
            f"an invalid key of {half}",
            _result(lambda: encrypt("soc", bytes.fromhex(key), b"", event)),
            "reader.no_key",
        )


def _keys(text: str, passphrase: str | None = None, mode: int = 0o600) -> ReaderKeys:
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_text(text)
        Path(file.name).chmod(mode)
        return ReaderKeys(file.name, passphrase)


def _event(case: dict, encryption: dict | None):
    fields = {name: case[name] for name in ("network", "tenant", "stream", "seq")}
    fields |= {"type": "A.B.v1", "entity_kind": "host", "entity_value": "web"}
    fields |= ({"payload_hex": case["payload"]} if case["payload"] else {}) | (
        {"encryption": encryption} if encryption else {}
    )
    return event_from_fields(fields, bytes.fromhex(case["producer"]))


def _encoded(case: dict) -> bytes:
    encryption = {name: case[name] for name in ("recipient", "encapsulation", "person")}
    return _event(case, encryption | {"scheme": 1, "reader": "soc"}).SerializeToString()


def _flipped(digits: str) -> str:
    return f"{int(digits[0], 16) ^ 1:x}{digits[1:]}"


def _result(action):
    try:
        return action()
    except Refusal as refusal:
        return refusal.code
