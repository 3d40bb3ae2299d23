"""The command line. Each command prints one line for each problem found, then one line with the result.

The exit code is 0 on success, 1 for an input or output error, 2 for wrong usage, 6 if verification fails, and 7 if
the input is too new for the kit. A failed verification prints the code of the refusal.
"""

import argparse
import os
import sys
from contextlib import ExitStack
from pathlib import Path

from .bundle import Bundle, sign_bundle
from .epochs import EpochMemory, read_memory
from .events import SignedEvent
from .event_json import event_from_json
from .hashes import from_hex
from .key_file import open_key_file, read_passphrase, read_public_file
from .limits import BUNDLE_BYTES_MAX, GENESIS_BYTES_MAX, RECEIPT_BYTES_MAX
from .readers import Reader
from .receipt import VerifiedReceipt, verify_receipt
from .refusal import TOO_NEW, Refusal, check_not_too_new
from .saved import check_segments

OK, ERROR, NOT_VERIFIED, NEEDS_UPGRADE = 0, 1, 6, 7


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
        "--memory", metavar="FILE", help="file of the known epoch ends; created on first use and kept up to date"
    )
    one.add_argument(
        "--producer", metavar="PUB.json", help="public keys of the producer, to verify its signatures too"
    )
    one.add_argument(
        "--accept-retired-keys", action="store_true", help="accept a certificate of an ended epoch"
    )
    one.set_defaults(run=_verify_receipt)
    one = commands.add_parser("sign-event", help="sign an event with a private key file")
    one.add_argument("--key", required=True, metavar="FILE", help="private key file of the producer")
    one.add_argument("--passphrase-file", metavar="F", help="file with the passphrase of an encrypted key")
    one.add_argument("--event", required=True, metavar="JSON", help="file with the event as JSON")
    one.add_argument("--out", required=True, metavar="FILE", help="output file for the signed event")
    one.add_argument("--encrypt-for", metavar="READER", help="encrypt the payload; needs --node and --genesis")
    one.add_argument("--node", action="append", default=[], metavar="URL", help="a node, asked with $CYBERMESH_TOKEN")
    one.add_argument("--genesis", type=_hash, metavar="HASH", help="the genesis hash you trust")
    one.set_defaults(run=_sign_event, refuse_usage=one.error)
    one = commands.add_parser("verify-event", help="check a bundle or a signed event against its producer's keys")
    one.add_argument("file", metavar="FILE")
    one.add_argument("--key", required=True, metavar="PUB.json", help="public keys of the producer")
    one.set_defaults(run=_verify_event)
    one = commands.add_parser("verify-records", help="check saved records of control.* topics")
    one.add_argument("genesis_file", metavar="GENESIS")
    one.add_argument("files", nargs="+", type=Path, metavar="FILE", help="a file, or a folder of `records save`")
    one.add_argument(
        "--genesis", required=True, type=_hash, metavar="HASH", help="the genesis hash you trust"
    )
    one.add_argument("--topic", action="append", default=[], help="require only this topic to be complete")
    one.add_argument("--part", action="store_true", help="partitions may begin and end anywhere")
    one.add_argument("--accept-unchecked", action="store_true", help="exit with 0 although proofs have expired")
    one.add_argument("--accept-retired-keys", action="store_true", help="accept certificates of ended epochs")
    one.set_defaults(run=_verify_records)
    return parser


def _segments(paths):
    """Yields each file of the folders alone, and then all other files together."""
    groups = [[file] for path in paths if path.is_dir() for file in sorted(path.glob("*.records"))]
    for group in [*groups, [path for path in paths if not path.is_dir()]]:
        with ExitStack() as files:
            yield [files.enter_context(open(path, "rb")) for path in group]


def _refused(refusal: Refusal) -> int:
    verdict, code = ("too new", NEEDS_UPGRADE) if refusal.code == TOO_NEW else ("not verified", NOT_VERIFIED)
    print(f"{verdict}: {refusal}")
    return code


def _verify_records(options) -> int:
    genesis = _read(options.genesis_file, GENESIS_BYTES_MAX)
    try:
        report = check_segments(genesis, options.genesis, _segments(options.files), options.topic, options.part)
        if report.findings:
            check_not_too_new(report.protocol)
            if all(one.refusal.code == TOO_NEW for one in report.findings):
                raise report.findings[0].refusal
    except Refusal as refusal:
        return _refused(refusal)
    for one in report.findings:
        where = "missing" if one.offset is None else f"offset {one.offset}"
        record = "" if one.number is None else f", record {one.number}"
        print(f"{one.partition_id[0]}/{one.partition_id[1]}, {where}{record}: {one.refusal}")
    for (topic, partition), count in report.unchecked.items():
        print(f"{topic}/{partition}: its first {count} records are older than every commits record, not checked")
    if report.repeated:
        print(f"{report.repeated} records are repeats, which a takeover by another bridge can cause")
    doubts = ["partly checked"] if report.unchecked else []
    if report.retired is not None:
        doubts.append(f"rests on retired keys of epoch {report.retired}")
    status = "; ".join(doubts) or "verified"
    status = f"not verified: {len(report.findings)} findings" if report.findings else status
    print(f"{status}; {report.records} valid records up to height {report.height}")
    valid = not report.findings and (report.retired is None or options.accept_retired_keys)
    return OK if valid and (not report.unchecked or options.accept_unchecked) else NOT_VERIFIED


def _verify_receipt(options) -> int:
    data = _read(options.file, RECEIPT_BYTES_MAX)
    producer = read_public_file(options.producer) if options.producer else None
    memory = _read_memory(options.memory, options.genesis)
    try:
        verified = verify_receipt(data, options.genesis, memory, producer)
    except Refusal as refusal:
        return _refused(refusal)
    if options.memory:
        _replace(options.memory, verified.memory.encoded())
    print(_describe(verified))
    return NOT_VERIFIED if verified.retired and not options.accept_retired_keys else OK


def _describe(verified: VerifiedReceipt) -> str:
    status = verified.assurance() + (f" of epoch {verified.certified_epoch}" if verified.retired else "")
    what = f"{verified.kind} {verified.item.hex()} ended as {verified.outcome}"
    where = (
        f"at height {verified.height}, position {verified.index}, time_us {verified.time_us}, epoch {verified.epoch}"
    )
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
        Reader(options.encrypt_for, event.tenant, options.genesis, options.node, token=token).cipher_for(event)(event)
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
        print(f"verified: event {signed.id().hex()} by {key_list.kid().hex()}{custody}")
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
