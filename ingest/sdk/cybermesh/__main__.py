"""The command line. Each command prints its result in one line.

The exit code is 0 on success, 1 for an input or output error, 2 for wrong usage, and 6 if verification fails. A failed
verification prints the code of the refusal.
"""

import argparse
import os
import sys

from .bundle import Bundle, sign_bundle
from .epochs import EpochMemory, read_memory
from .event_json import event_from_json
from .events import SignedEvent
from .hashes import from_hex
from .key_file import open_key_file, read_passphrase, read_public_file
from .limits import BUNDLE_BYTES_MAX, RECEIPT_BYTES_MAX
from .readers import Reader
from .receipt import VerifiedReceipt, verify_receipt
from .refusal import Refusal

OK, ERROR, NOT_VERIFIED = 0, 1, 6


def main(arguments=None) -> int:
    """Runs one command and returns its exit code."""
    options = _parser().parse_args(arguments)
    try:
        return options.run(options)
    except (Refusal, OSError, ValueError) as error:
        print(f"error: {error}", file=sys.stderr)
        return ERROR


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m cybermesh", description="Verify and sign. Only --encrypt-for needs a cluster."
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    one = commands.add_parser("verify-receipt", help="check a receipt against a genesis hash")
    one.add_argument("file", metavar="FILE")
    one.add_argument(
        "--genesis", required=True, type=_hash, metavar="HASH", help="the genesis hash you trust, in hex"
    )
    one.add_argument(
        "--memory",
        metavar="FILE",
        help="file of the known epoch ends; created on first use and kept up to date",
    )
    one.add_argument(
        "--producer", metavar="PUB.json", help="public keys of the producer that must have signed"
    )
    one.add_argument(
        "--accept-retired-keys", action="store_true", help="accept a certificate by replaced validators"
    )
    one.set_defaults(run=_verify_receipt)
    one = commands.add_parser("sign-event", help="sign an event with a private key file")
    one.add_argument("--key", required=True, metavar="FILE", help="private key file of the producer")
    one.add_argument("--passphrase-file", metavar="F", help="file with the passphrase of an encrypted key")
    one.add_argument("--event", required=True, metavar="JSON", help="file with the event as JSON")
    one.add_argument("--out", required=True, metavar="FILE", help="output file for the signed event")
    one.add_argument(
        "--encrypt-for", metavar="READER", help="encrypt the payload; needs --node and --genesis"
    )
    one.add_argument(
        "--node", action="append", default=[], metavar="URL", help="a node, asked with $CYBERMESH_TOKEN"
    )
    one.add_argument("--genesis", type=_hash, metavar="HASH", help="the genesis hash you trust")
    one.set_defaults(run=_sign_event, refuse_usage=one.error)
    one = commands.add_parser(
        "verify-event", help="check a bundle or a signed event against its producer's keys"
    )
    one.add_argument("file", metavar="FILE")
    one.add_argument("--key", required=True, metavar="PUB.json", help="public keys of the producer")
    one.set_defaults(run=_verify_event)
    return parser


def _refused(refusal: Refusal) -> int:
    print(f"not verified: {refusal}")
    return NOT_VERIFIED


def _verify_receipt(options) -> int:
    data = _read(options.file, RECEIPT_BYTES_MAX)
    producer = read_public_file(options.producer) if options.producer else None
    memory = _read_memory(options.memory, options.genesis)
    try:
        verified = verify_receipt(data, options.genesis, memory, producer)
        if producer is not None and verified.producer != "holds":
            raise Refusal("authn.deny.other_key", "the keys of --producer have not signed this item")
    except Refusal as refusal:
        return _refused(refusal)
    if options.memory:
        _replace(options.memory, verified.memory.encoded())
    print(_describe(verified))
    return NOT_VERIFIED if verified.retired and not options.accept_retired_keys else OK


def _describe(verified: VerifiedReceipt) -> str:
    status = verified.assurance() + (f" of epoch {verified.certified_epoch}" if verified.retired else "")
    item = f"event {verified.item.hex()}" if verified.item else verified.kind
    what = f"{item} ended as {verified.outcome}"
    where = f"at height {verified.height}, position {verified.index}, time_us {verified.time_us}, epoch {verified.epoch}"
    by = f"certified at height {verified.certified_height} of epoch {verified.certified_epoch}"
    payload = "; the payload is left out" if verified.payload_left_out else ""
    return f"{status}: {what} {where}; {by}; producer: {verified.producer}{payload}"


def _sign_event(options) -> int:
    keys = open_key_file(options.key, read_passphrase(options.passphrase_file))
    with open(options.event, encoding="utf-8") as file:
        event = event_from_json(file.read(), keys.key_list.kid())
    if options.encrypt_for is not None:
        if not (options.node and options.genesis):
            options.refuse_usage("--encrypt-for needs --node and --genesis")
        token = os.environ.get("CYBERMESH_TOKEN")
        Reader(options.encrypt_for, event.tenant, options.genesis, options.node, token=token).cipher_for(
            event
        )(event)
    data = sign_bundle([event], keys)
    signed_id = Bundle.decode(data).id()
    with open(options.out, "wb") as file:
        file.write(data)
    print(f"signed: event {signed_id.hex()} by {keys.key_list.kid().hex()}")
    return OK


def _verify_event(options) -> int:
    data = _read(options.file, BUNDLE_BYTES_MAX)
    key_list = read_public_file(options.key)
    try:
        events = _decode_events(data)
        events[0].seal.verify(key_list)
    except Refusal as refusal:
        return _refused(refusal)
    for signed in events:
        hops = len(signed.event.custody)
        custody = f"; {hops} custody hops not checked" if hops else ""
        print(f"verified: event {signed.event.id.hex()} by {key_list.kid().hex()}{custody}")
    return OK


def _decode_events(data: bytes) -> list:
    """Decodes a bundle, or one signed event of a larger bundle."""
    try:
        return Bundle.decode(data).events
    except Refusal as refusal:
        if refusal.code != "event.malformed" or refusal.event is not None:
            raise
        return [SignedEvent.decode(data)]


def _hash(text: str) -> bytes:
    try:
        value = from_hex(text)
    except ValueError:
        value = b""
    if len(value) != 32:
        raise argparse.ArgumentTypeError("a hash has 64 hex digits")
    return value


def _read(path: str, bytes_max: int) -> bytes:
    """Reads at most one byte beyond the limit, which is enough to refuse an oversized file."""
    with open(path, "rb") as file:
        return file.read(bytes_max + 1)


def _read_memory(path, chain: bytes):
    if path is None or not os.path.exists(path):
        return None
    return read_memory(_read(path, EpochMemory.BYTES_MAX), chain)


def _replace(path: str, data: bytes) -> None:
    """Replaces a file atomically, so that a crash leaves either the old or the new content."""
    beside = f"{path}.new"
    with open(beside, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(beside, path)


if __name__ == "__main__":
    sys.exit(main())
