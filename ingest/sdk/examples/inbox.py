"""A consumer of the QSL event bus: verifies each message of an SQS queue, and calls the handler for its type.

python examples/inbox.py --queue qsl-treasury-inbox --keys http://127.0.0.1:7402/keys/jwks-pqc

The script needs `boto3`, which reads the region, the role and AWS_ENDPOINT_URL from the environment. A refused message
moves to the queue's dead-letter queue, with the attribute `reason`. A message stays in the queue if its handler fails
or the keys cannot be fetched, and SQS then delivers it again. A message whose business key was handled is skipped.
"""

import argparse
import json
import logging
import os
import signal
import ssl
import time
from collections import OrderedDict
from hashlib import sha256
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import boto3
from botocore.exceptions import BotoCoreError, ClientError

from cybermesh import qsl
from cybermesh.refusal import Refusal, ensure
from cybermesh.tokens import is_protected, token_headers

# An unknown kid causes at most one request in this time.
PAUSE_S = 5
# A revoked key is accepted for at most this time.
KEYS_AGE_MAX_S = 60
KEYS_BYTES_MAX = 4 << 20
# A business key counts as handled for a day. The table has at most 100,000 keys, in about 20 MB.
SEEN_S, SEEN_MAX = 24 * 3600, 100_000


def on_payment(message: dict) -> None:
    """A handler must be idempotent, because a restart forgets the handled keys. Only `detailCore` is signed."""
    logging.info("payment %r: %s", message["detail"]["detailCore"].get("paymentId"), message["detail-type"])


def on_workflow(message: dict) -> None:
    """Logs a step of a workflow."""
    logging.info("workflow %r: %s", message["detail"]["detailCore"].get("workflowId"), message["detail-type"])


HANDLERS = {
    ("qsl.payment", f"Payment.{action}.v1"): on_payment
    for action in ("Initiated", "Authorized", "Settled", "Failed")
} | {
    ("qsl.workflow", f"Workflow.{action}.v1"): on_workflow
    for action in ("Started", "Completed", "Failed", "StatusUpdated", "Error")
}


class Seen:
    """The business keys that this process has handled, oldest first."""

    def __init__(self):
        self.until = OrderedDict()

    def has(self, key: bytes) -> bool:
        return self.until.get(key, float("-inf")) > time.monotonic()

    def add(self, key: bytes) -> None:
        self.until[key] = time.monotonic() + SEEN_S
        self.until.move_to_end(key)
        if len(self.until) > SEEN_MAX:
            self.until.popitem(last=False)


def business_key(message: dict) -> bytes:
    """Returns the hash of the type and of the payment or workflow with its status, or else of the whole `detailCore`."""
    core = message["detail"]["detailCore"]
    named = {name: core[name] for name in ("paymentId", "workflowId") if name in core}
    fields = named | {"status": core.get("status")} if named else core
    return sha256(qsl.canonical([message["detail-type"], fields])).digest()


class KeysUnavailable(Exception):
    """The list of keys cannot be fetched, which is no fault of a message."""


class Keys:
    """The service keys that a node lists, limited to `kids` if any are given."""

    def __init__(self, url: str, kids: list, tls, token: str | None):
        address = urlsplit(url)
        path = address.path if address.path.strip("/") else "/keys/jwks-pqc"
        self.request = Request(address._replace(path=path, query="compat=qsl").geturl())
        for name, value in token_headers(url, token).items():
            self.request.add_unredirected_header(name, value)
        self.opener = build_opener(HTTPSHandler(context=tls), ProxyHandler({}))
        self.kids, self.keys = kids, {}
        self.asked_at = self.fetched_at = float("-inf")
        self.batch_at = time.monotonic()

    def get(self, kid: str) -> bytes | None:
        """Returns a trusted key. A kid counts as unknown only by a list that is newer than the message."""
        if self.kids and kid not in self.kids:
            return None
        is_old = time.monotonic() - self.fetched_at > KEYS_AGE_MAX_S
        if is_old or (kid not in self.keys and self.fetched_at < self.batch_at):
            self._fetch()
        return self.keys.get(kid)

    def _fetch(self) -> None:
        time.sleep(max(0.0, self.asked_at + PAUSE_S - time.monotonic()))
        self.asked_at = time.monotonic()
        try:
            with self.opener.open(self.request, timeout=10) as answer:
                self.keys = qsl.listed_keys(answer.read(KEYS_BYTES_MAX))
        except (OSError, HTTPException, Refusal) as error:
            raise KeysUnavailable(f"cannot fetch the keys: {error}") from None
        self.fetched_at = self.asked_at


class Inbox:
    """An SQS queue with the dead-letter queue that its redrive policy names."""

    def __init__(self, name: str, keys: Keys):
        self.sqs, self.keys, self.seen = boto3.client("sqs"), keys, Seen()
        self.url = self.sqs.get_queue_url(QueueName=name)["QueueUrl"]
        answer = self.sqs.get_queue_attributes(QueueUrl=self.url, AttributeNames=["RedrivePolicy"])
        policy = answer.get("Attributes", {}).get("RedrivePolicy")
        if not policy:
            raise SystemExit(f"the queue {name} has no dead-letter queue; give it a RedrivePolicy")
        dead = json.loads(policy)["deadLetterTargetArn"].rsplit(":", 1)[1]
        self.dead_url = self.sqs.get_queue_url(QueueName=dead)["QueueUrl"]
        self.is_fifo = name.endswith(".fifo")

    def poll(self, max_messages: int, wait_s: int, visibility_s: int | None) -> None:
        """Waits for messages, and handles them in turn."""
        visibility = {} if visibility_s is None else {"VisibilityTimeout": visibility_s}
        answer = self.sqs.receive_message(
            QueueUrl=self.url,
            MaxNumberOfMessages=max_messages,
            WaitTimeSeconds=wait_s,
            AttributeNames=["SentTimestamp"],
            **visibility,
        )
        self.keys.batch_at = time.monotonic()
        for received in answer.get("Messages", []):
            # In a FIFO queue, no message may overtake a message that stays.
            if not self._handle(received) and self.is_fifo:
                break

    def _handle(self, received: dict) -> bool:
        """Returns whether the message has left the queue."""
        body, result, reason = received["Body"], "accepted", None
        record_id, source, detail_type = labels(body)
        try:
            message = qsl.verify(body.encode(), self.keys.get, int(received["Attributes"]["SentTimestamp"]))
            ensure(
                (source, detail_type) in HANDLERS, "qsl.no_handler", "no handler takes this source and type"
            )
        except Refusal as refusal:
            result, reason = "refused", refusal.code
            attributes = {"reason": {"DataType": "String", "StringValue": reason}}
            fifo = (
                {"MessageGroupId": "qsl", "MessageDeduplicationId": received["MessageId"]}
                if self.is_fifo
                else {}
            )
            self.sqs.send_message(
                QueueUrl=self.dead_url, MessageBody=body, MessageAttributes=attributes, **fifo
            )
        else:
            try:
                if self.seen.has(key := business_key(message)):
                    result = "skipped"
                else:
                    HANDLERS[source, detail_type](message)
                    self.seen.add(key)
            except Exception:
                logging.exception("the handler failed, and the message %r stays in the queue", record_id)
                return False
        self.sqs.delete_message(QueueUrl=self.url, ReceiptHandle=received["ReceiptHandle"])
        print(
            json.dumps({"result": result, "id": record_id, "detail-type": detail_type, "reason": reason}),
            flush=True,
        )
        return True


def labels(body: str) -> list:
    """Returns the record's id, the source and the type that a message claims, or None for each that it lacks."""
    try:
        message = json.loads(body)
        found = [message["detail"].get("id"), message.get("source"), message.get("detail-type")]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return [None] * 3
    return [label[:256] if isinstance(label, str) else None for label in found]


def between(lowest: int, highest: int):
    """Returns the parser of an option with a whole number."""

    def number(text: str) -> int:
        if not lowest <= int(text) <= highest:
            raise argparse.ArgumentTypeError(f"must be from {lowest} to {highest}")
        return int(text)

    return number


def read_options() -> argparse.Namespace:
    """Parses and checks the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--queue", required=True, help="name of the SQS queue")
    parser.add_argument("--keys", required=True, help="URL of a node's /keys/jwks-pqc")
    parser.add_argument(
        "--kid", action="extend", nargs="+", default=[], help="accept only these of the listed keys"
    )
    parser.add_argument("--tls", type=Path, help="directory with ca.crt, tls.crt and tls.key, for https")
    parser.add_argument(
        "--token-file", type=Path, help="file with an API key; the default is $CYBERMESH_TOKEN"
    )
    for name, lowest, highest, default, meaning in (
        ("--max-messages", 1, 10, 10, "messages of one request, and thus in flight (default: 10)"),
        ("--wait", 1, 20, 20, "seconds that a request waits for messages (default: 20)"),
        (
            "--visibility-timeout",
            1,
            43200,
            None,
            "seconds until SQS delivers a message again (default: the queue's)",
        ),
        ("--backoff", 1, 3600, 5, "seconds to pause after a failure of SQS or of the node (default: 5)"),
    ):
        parser.add_argument(name, type=between(lowest, highest), default=default, metavar="N", help=meaning)

    options = parser.parse_args()
    if not is_protected(options.keys):
        parser.error("--keys needs https for another machine, because the list of keys has no proof")
    return options


def main() -> None:
    """Consumes the queue until a signal ends the process."""
    options = read_options()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    signal.signal(signal.SIGINT, signal.SIG_DFL)

    token = (
        options.token_file.read_text("utf-8").strip()
        if options.token_file
        else os.environ.get("CYBERMESH_TOKEN")
    )
    tls = None
    if options.tls:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(options.tls / "ca.crt")
        if token is None or (options.tls / "tls.crt").exists():
            tls.load_cert_chain(options.tls / "tls.crt", options.tls / "tls.key")
    inbox = Inbox(options.queue, Keys(options.keys, options.kid, tls, token))
    while True:
        try:
            inbox.poll(options.max_messages, options.wait, options.visibility_timeout)
        except (BotoCoreError, ClientError, KeysUnavailable) as error:
            logging.warning(
                "%s; the messages stay in the queue; the next request follows in %d s", error, options.backoff
            )
            time.sleep(options.backoff)


if __name__ == "__main__":
    main()
