"""Self-tests of the kit: RFC 8032 vectors, a comparison with `cryptography`, event files, payloads and stream failover."""

import json
import warnings
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import islice
from pathlib import Path
from threading import Thread
from unittest.mock import patch
from urllib.error import HTTPError

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from jsonschema import Draft7Validator

import later_versions
import payloads
from cybermesh import ed25519, hashes, mldsa, trees
from cybermesh.event_json import event_from_fields
from cybermesh.keyring import from_seeds
from cybermesh.refusal import Refusal
from cybermesh.streams import follow_stream
from cybermesh.tokens import token_headers


# RFC 8032, section 7.1: secret key, public key, message, signature.
RFC_8032 = [
    (
        "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
        "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
        "",
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e065224901555fb8821590a33bacc61e39701cf9b46b"
        "d25bf5f0595bbe24655141438e7a100b",
    ),
    (
        "4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb",
        "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c",
        "72",
        "92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da085ac1e43e15996e458f3613d0f11d8c"
        "387b2eaeb4302aeeb00d291612bb0c00",
    ),
    (
        "c5aa8df43f9f837bedb7442f31dcb7b166d38535076f094b85ce3a2e0b4458f7",
        "fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025",
        "af82",
        "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac18ff9b538d16f290ae67f760984dc659"
        "4a7c15e9716ed28dc027beceea1ec40a",
    ),
]
# Every encoding of a small-order point, without the sign bit. The last two are not reduced.
SMALL_ORDER_YS = [
    "00" * 32,
    "01" + "00" * 31,
    "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
    "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
    "ec" + "ff" * 30 + "7f",
    "ed" + "ff" * 30 + "7f",
    "ee" + "ff" * 30 + "7f",
]


def failures():
    """Yields the name of each check with its failure, or None."""
    yield from _event_files()
    yield from _lone_surrogates()
    yield from later_versions.failures()
    yield from payloads.failures()
    for number, vector in enumerate(RFC_8032, 1):
        yield f"RFC 8032 test {number}", _rfc_8032(*(bytes.fromhex(part) for part in vector))
    for number in range(8):
        yield f"against the library, key {number}", _against_library(hashes.sha256(bytes([number])))
    yield from _malformed_ed25519()
    for algorithm in mldsa.LEVELS:
        yield f"ML-DSA, algorithm {algorithm}", _ml_dsa(algorithm)
    yield "a hybrid key set", _key_set()
    yield "a stream that breaks", _stream()
    yield "a stream with a token", _stream_with_token()
    yield "a token without https", _token_without_https()
    for name, (answers, expected) in FAILOVERS.items():
        yield f"a stream {name}", _next_node(answers, expected)
    left, right = trees.leaf_hash(b"left"), trees.leaf_hash(b"right")
    root = trees.node_hash(left, right)
    yield "an empty leaf hash and root", _wrong_length(trees.verify_inclusion, b"", 0, 1, [], b"")
    yield (
        "an empty leaf hash, a long step",
        _wrong_length(trees.verify_inclusion, b"", 0, 2, [left + right], root),
    )


def _wrong_length(check, *arguments):
    try:
        check(*arguments)
    except Refusal as refusal:
        return None if refusal.code == "proof.length" else f"refused as {refusal.code}"
    return "accepted"


class _DisconnectingNode(BaseHTTPRequestHandler):
    """A node that sends one complete message and disconnects during the next."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        last = int(self.headers.get("Last-Event-ID", "0-0").removesuffix("-0"))
        whole, half = (
            f'id: {last + more}-0\nevent: event\ndata: {{"n": {last + more}}}\n' for more in (1, 2)
        )
        self.wfile.write(f": alive\n\n{whole}\n{half}".encode())

    def log_message(self, *_):
        pass


def _stream():
    with HTTPServer(("127.0.0.1", 0), _DisconnectingNode) as node:
        Thread(target=node.serve_forever, daemon=True).start()
        received = list(islice(follow_stream([f"http://127.0.0.1:{node.server_port}"], "/"), 3))
        node.shutdown()
    received = [(message.id, message.data["n"]) for message in received]
    return None if received == [("1-0", 1), ("2-0", 2), ("3-0", 3)] else f"the stream yielded {received}"


def _stream_with_token():
    """The node receives the token, but the target of a redirect does not."""
    seen = []

    class Node(_DisconnectingNode):
        def do_GET(self):
            seen.append(self.headers.get("Authorization"))
            if self.path == "/moved":
                super().do_GET()
                return
            self.send_response(302)
            self.send_header("Location", "/moved")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Node) as node:
        Thread(target=node.serve_forever, args=(0.01,), daemon=True).start()
        next(follow_stream([f"http://127.0.0.1:{node.server_port}"], "/", token="secret"))
        node.shutdown()
    return None if seen == ["Bearer secret", None] else f"the node saw {seen}"


def _token_without_https():
    for node in ("https://node.example", "http://localhost:7402", "http://[::1]:7402"):
        token_headers(node, "secret")
    for node in ("http://node.example", "http://192.0.2.1:7402", "http://127.0.0.1@node.example"):
        with suppress(ValueError):
            token_headers(node, "secret")
            return f"a token would go to {node}"
    return None


FIRST, SECOND = (b"id: %d-0\nevent: event\ndata: {}\n\n" % height for height in (1, 9))
# Each case lists two nodes' alternating answers, the expected resume ids and the expected output.
FAILOVERS = {
    "that is ended": ([FIRST + b"event: ended\ndata: {}\n\n", SECOND], ([None, "1-0"], ["1-0", "9-0"])),
    "that is ended with an id": ([b"id: 4-0\nevent: ended\ndata: {}\n\n", SECOND], ([None, "4-0"], ["9-0"])),
    "that breaks before its first message": ([b": alive\nid: 4-7\n\n", SECOND], ([None, "4-7"], ["9-0"])),
    "that breaks inside a character": ([FIRST + b"data: \xc3", SECOND], ([None, "1-0"], ["1-0", "9-0"])),
    "at a node that is behind": ([FIRST, 404, SECOND], ([None, "1-0", "1-0"], ["1-0", "9-0"])),
    "at a node that has pruned": ([FIRST, 410, SECOND], ([None, "1-0", "1-0"], ["1-0", "9-0"])),
    "at nodes that are full": ([429, 429, SECOND], ([None, None, None], ["9-0"])),
    "that every node refuses": ([404, 404, SECOND], ([None, None], [404])),
}


def _next_node(answers: list, expected: tuple):
    asked, received = [], []

    class Node(_DisconnectingNode):
        def do_GET(self):
            answer = answers[len(asked)]
            asked.append(self.headers.get("Last-Event-ID"))
            status, body = (answer, b"") if isinstance(answer, int) else (200, answer)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Node) as node:
        Thread(target=node.serve_forever, args=(0.01,), daemon=True).start()
        stream = follow_stream([f"http://127.0.0.1:{node.server_port}"] * 2, "/")
        try:
            while "9-0" not in received:
                received.append(next(stream).id)
        except (HTTPError, ValueError) as error:
            received.append(getattr(error, "code", error))
        node.shutdown()
    return (
        None if (asked, received) == expected else f"the client resumed from {asked} and yielded {received}"
    )


def _rfc_8032(secret: bytes, key: bytes, message: bytes, signature: bytes):
    computed = Ed25519PrivateKey.from_private_bytes(secret).sign(message)
    if computed != signature:
        return "the library's signature differs"
    return _both_rules(key, message, signature, True)


def _against_library(seed: bytes):
    private = Ed25519PrivateKey.from_private_bytes(seed)
    key, signature = private.public_key().public_bytes_raw(), private.sign(seed)
    # For an honest key, both rules must agree with the library on signatures with one flipped bit.
    for at in range(0, 64, 9):
        altered = bytearray(signature)
        altered[at] ^= 1 << at % 8
        altered = bytes(altered)
        try:
            Ed25519PublicKey.from_public_bytes(key).verify(altered, seed)
            valid = True
        except InvalidSignature:
            valid = False
        wrong = _both_rules(key, seed, altered, valid)
        if wrong:
            return wrong
    return _both_rules(key, seed, signature, True)


def _malformed_ed25519():
    _, key, message, signature = map(bytes.fromhex, RFC_8032[0])
    no_point = (2).to_bytes(32, "little")
    for name, (bad_key, bad_signature) in {
        "an empty key": (b"", signature),
        "a short key": (key[:-1], signature),
        "a long key": (key + b"\0", signature),
        "a key that is no point": (no_point, signature),
        "an empty signature": (key, b""),
        "a short signature": (key, signature[:-1]),
        "a long signature": (key, signature + b"\0"),
        "an R that is no point": (key, no_point + signature[32:]),
        "the largest s": (key, signature[:32] + b"\xff" * 32),
    }.items():
        yield f"Ed25519 with {name}", _both_rules(bad_key, message, bad_signature, False)

    # With [s]B = R, the equation holds whenever [k]A is neutral, which it is for at least one message in eight.
    forgery = bytes.fromhex("58" + "66" * 31) + (1).to_bytes(32, "little")
    messages = [bytes([number]) for number in range(64)]
    for y in SMALL_ORDER_YS:
        for sign in (0, 1):
            weak_key = (int.from_bytes(bytes.fromhex(y), "little") | sign << 255).to_bytes(32, "little")
            results = {
                (
                    ed25519.is_valid_zip215(weak_key, text, forgery),
                    ed25519.is_valid_strict(weak_key, text, forgery),
                )
                for text in messages
            }
            failure = None if results == {(True, False)} else f"found {results}"
            yield f"only ZIP-215 accepts the small-order key {weak_key.hex()}", failure

    with patch.object(ed25519, "ed_verify", None), warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        ordinary = ed25519.is_valid_zip215(key, message, signature), len(warned)
        crafted = ed25519.is_valid_zip215(weak_key, message, forgery), len(warned)
    failure = None if (ordinary, crafted) == ((True, 0), (False, 1)) else f"found {ordinary}, {crafted}"
    yield "without the ZIP-215 library, only a crafted signature is refused, with a warning", failure


def _both_rules(key: bytes, message: bytes, signature: bytes, valid: bool):
    results = (
        ed25519.is_valid_zip215(key, message, signature),
        ed25519.is_valid_strict(key, message, signature),
    )
    return None if results == (valid, valid) else f"expected {valid}, found {results}"


def _ml_dsa(algorithm: int):
    private = mldsa.private_key(algorithm, bytes(32))
    key, signature = private.public_key().public_bytes_raw(), mldsa.sign(private, b"message")
    if not mldsa.is_valid(algorithm, key, b"message", signature):
        return "a valid signature was refused"
    in_context = private.sign(b"message", b"context")
    bad = [
        (key, signature[:-1]),
        (key, signature + b"\x00"),
        (key[:-1], signature),
        (key, in_context),
        (key, b""),
    ]
    return (
        "an invalid signature was accepted"
        if any(mldsa.is_valid(algorithm, k, b"message", s) for k, s in bad)
        else None
    )


def _key_set():
    keys = from_seeds("producer", [bytes([1]) * 32, bytes([2]) * 32])
    (_, first), (_, second) = keys.sign(b"message")
    both = [
        ed25519.is_valid_strict(keys.key_list.key(1), b"message", first),
        mldsa.is_valid(3, keys.key_list.key(3), b"message", second),
    ]
    return None if all(both) else "a signature of the hybrid key set is invalid"


def _lone_surrogates():
    for fields in (
        {"title": "\ud800"},
        {"tlp": "\ud800"},
        {"custody": [{"signatures": [{"alg": "\ud800"}]}]},
    ):
        try:
            event_from_fields(fields, bytes(32))
            failure = "accepted"
        except ValueError:
            failure = None
        yield f"an event file with {fields!a}", failure


def _event_files():
    """Runs the cases that also test `cybermesh event sign`."""
    fixture = json.loads(Path(__file__).with_name("event_files.json").read_text(encoding="utf-8"))
    schema = Draft7Validator(json.loads((Path(__file__).parents[2] / "proto/event.schema.json").read_text()))
    for case in fixture["cases"]:
        try:
            event = event_from_fields(fixture["base"] | case["with"], bytes(32))
            found = hashes.sha256(event.SerializeToString()).hex()
        except ValueError:
            found = None
        yield f"event file with {case['with']}", None if found == case["sha256"] else f"found {found}"
        # The schema may miss a mistake that only the combination of fields makes, but it refuses no valid event.
        errors = [error.message for error in schema.iter_errors(fixture["base"] | case["with"])]
        is_combination = case["with"].keys() & {"payload_text", "resource"} or "\\n" in str(case["with"])
        agrees = bool(errors) == (found is None) or (not errors and is_combination)
        yield f"the schema with {case['with']}", None if agrees else f"the schema finds {errors}"
