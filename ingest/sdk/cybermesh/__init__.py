"""CyberMesh in Python: sends signed events, verifies receipts, and follows proven rules, events and verdicts.

The kit is written from the specification, not from the Rust code, so the test vectors compare two independent
implementations. The only trust anchor is a genesis hash. Every refusal has a stable code.

The names in `__all__` are the public, typed interface. The modules below them are only partly typed:

- `cbor`, `schema`, `messages` and `framing` implement the encodings.
- `hashes`, `ed25519`, `mldsa`, `keys`, `key_file` and `encryption` implement the cryptography.
- `bundle`, `events`, `certificates`, `genesis`, `receipt`, `outbox`, `records` and `state` verify messages.
- `cluster`, `home`, `kafka`, `nodes`, `producer`, `readers`, `streams` and `tokens` connect to a cluster.
- `follower`, `rules` and `decided` follow its records.
"""

from pkgutil import extend_path

from .decided import Decided, Event, Verdict
from .encryption import ReaderKeys
from .epochs import EpochMemory
from .event_json import sign_custody
from .follower import NOW, OLDEST, Gap, Record
from .home import Home
from .key_file import open_key_file, read_passphrase, read_public_file
from .keyring import KeySet
from .producer import SignedProducer
from .readers import Reader
from .receipt import VerifiedReceipt, verify_receipt
from .refusal import Refusal
from .rules import Rule, RuleUpdate
from .seqs import Seqs
from .streams import follow_stream

# Stubs from the project's .proto files, such as `cybermesh.api.v1`, share this package's name.
__path__ = extend_path(__path__, __name__)

__all__ = [
    "NOW",
    "OLDEST",
    "Decided",
    "EpochMemory",
    "Event",
    "Gap",
    "Home",
    "KeySet",
    "Reader",
    "ReaderKeys",
    "Record",
    "Refusal",
    "Rule",
    "RuleUpdate",
    "Seqs",
    "SignedProducer",
    "Verdict",
    "VerifiedReceipt",
    "follow_stream",
    "open_key_file",
    "read_passphrase",
    "read_public_file",
    "sign_custody",
    "verify_receipt",
]
