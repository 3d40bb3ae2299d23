"""Writes Kafka records that no client library would, as any writer of a topic can."""

import socket
import struct
import time

from support import TIMEOUT_S, assert_equal

# The value has a length of five bytes. The broker drops the bits above 32, and the clients do not.
UNREADABLE = b"\0\0\0\1\x88\x80\x80\x80\x10junk\0"


def at_delta(delta: int, value: bytes = b"junk") -> bytes:
    """Returns a record that claims this offset within its batch."""
    # The fields are attributes, the deltas of time and offset, no key, the value, and no headers.
    return b"\0\0" + _varint(delta) + _varint(-1) + _sized(value) + _varint(0)


def write_batch(broker: str, partition: tuple, records: list) -> None:
    """Writes one uncompressed batch with a `Produce` request of version 3."""
    now, count = int(time.time() * 1000), len(records)
    # The fields are attributes, last offset, timestamps, an absent producer, and the records.
    checked = struct.pack(">hiqqqhii", 0, count - 1, now, now, -1, -1, -1, count)
    checked += b"".join(map(_sized, records))
    batch = struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, _crc32c(checked)) + checked
    topic, number = partition[0].encode(), partition[1]
    # The header has no client ID and no transaction, and asks for acks=1 within 10 s.
    request = struct.pack(">hhihhhiih", 0, 3, 1, -1, -1, 1, 10_000, 1, len(topic)) + topic
    request += struct.pack(">iii", 1, number, len(batch)) + batch

    host, port = broker.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as link, link.makefile("rb") as answer:
        link.sendall(struct.pack(">i", len(request)) + request)
        assert_equal(answer.read(24 + len(topic))[-2:], b"\0\0", "the broker's error code")


def _sized(data: bytes) -> bytes:
    return _varint(len(data)) + data


def _varint(number: int) -> bytes:
    """Encodes a zigzag varint."""
    rest, encoded = (number << 1) ^ (number >> 63), bytearray()
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])


def _crc32c(data: bytes) -> int:
    table, crc = list(range(256)), 0xFFFFFFFF
    for _ in range(8):
        table = [entry >> 1 ^ (0x82F63B78 if entry & 1 else 0) for entry in table]
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF
