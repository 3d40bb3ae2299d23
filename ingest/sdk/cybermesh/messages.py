"""The Protobuf classes of events and records, with strict decoding and text validation.

The build compiles the .proto files into `messages.binpb`. The classes have a descriptor pool of their own, so they don't
collide with stubs that an application generates from another version of those files.
"""

from importlib.resources import files

from google.protobuf import timestamp_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessages

from .limits import NAME_BYTES_MAX, VALUE_BYTES_MAX
from .refusal import Refusal, ensure

_descriptors = FileDescriptorSet.FromString(files(__package__).joinpath("messages.binpb").read_bytes())
timestamp_pb2.DESCRIPTOR.CopyToProto(_descriptors.file.add())
CLASSES = GetMessages(_descriptors.file)

Bundle = CLASSES["cybermesh.event.v1.Bundle"]
Event = CLASSES["cybermesh.event.v1.Event"]
SignedEvent = CLASSES["cybermesh.event.v1.SignedEvent"]
Commit = CLASSES["cybermesh.control.v1.Commit"]
ControlRecord = CLASSES["cybermesh.control.v1.ControlRecord"]
EventRecord = CLASSES["cybermesh.control.v1.EventRecord"]
Leaf = CLASSES["cybermesh.control.v1.Leaf"]
NewEpoch = CLASSES["cybermesh.control.v1.NewEpoch"]
RuleRecord = CLASSES["cybermesh.control.v1.RuleRecord"]


def parse(kind, data: bytes, malformed: str):
    """Parses a message in any encoding, and drops its unknown fields."""
    try:
        message = kind.FromString(data)
    # The pure-Python backend raises the last two for invalid text and, in older versions, for deeply nested groups.
    except (DecodeError, UnicodeDecodeError, RecursionError):
        raise Refusal(malformed, f"invalid {kind.__name__}") from None
    message.DiscardUnknownFields()
    return message


def decode_strict(kind, data: bytes, bytes_max: int, too_large: str, malformed: str):
    """Decodes a canonical message. The size check comes first, so oversized input is never parsed."""
    ensure(len(data) <= bytes_max, too_large, f"{len(data)} bytes, a {kind.__name__} has at most {bytes_max}")
    message = parse(kind, data, malformed)
    ensure(
        message.SerializeToString() == data,
        malformed,
        f"the encoding of the {kind.__name__} is not canonical",
    )
    return message


def name_is_valid(text: str) -> bool:
    """Returns whether a name has 1 to 64 printable ASCII characters. ASCII rules out Unicode look-alikes."""
    return 1 <= len(text) <= NAME_BYTES_MAX and _is_printable(text)


def value_is_valid(text: str) -> bool:
    """Returns whether a subject value is printable ASCII, so that no Unicode look-alike can evade a rule."""
    return 1 <= len(text) <= VALUE_BYTES_MAX and _is_printable(text)


def text_is_clean(text: str, bytes_min: int, bytes_max: int) -> bool:
    """Returns whether text is safe to log: bounded in UTF-8 bytes, without invisible or reordering characters."""
    fits = bytes_min <= len(text.encode("utf-8")) <= bytes_max
    return fits and not any(_hides(ord(one)) for one in text)


def _is_printable(text: str) -> bool:
    return all(" " <= one <= "~" for one in text)


# The ranges of control, format and separator characters. The list is fixed because producers and nodes must agree,
# regardless of their Unicode version.
HIDING = (
    (0x0000, 0x001F),
    (0x007F, 0x009F),
    (0x00AD, 0x00AD),
    (0x0600, 0x0605),
    (0x061C, 0x061C),
    (0x06DD, 0x06DD),
    (0x070F, 0x070F),
    (0x0890, 0x0891),
    (0x08E2, 0x08E2),
    (0x180E, 0x180E),
    (0x200B, 0x200F),
    (0x2028, 0x202E),
    (0x2060, 0x206F),
    (0xFDD0, 0xFDEF),
    (0xFEFF, 0xFEFF),
    (0xFFF9, 0xFFFB),
    (0x110BD, 0x110BD),
    (0x110CD, 0x110CD),
    (0x13430, 0x1343F),
    (0x1BCA0, 0x1BCA3),
    (0x1D173, 0x1D17A),
    (0xE0001, 0xE0001),
    (0xE0020, 0xE007F),
    (0xE0100, 0xE01EF),
)


def _hides(code: int) -> bool:
    # The last two code points of every plane are noncharacters.
    return code & 0xFFFE == 0xFFFE or any(first <= code <= last for first, last in HIDING)
