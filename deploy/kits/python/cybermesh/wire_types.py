"""Every consensus message by its name: the names that vectors, logs and documents use."""

from .consensus import Decision, DecisionCertificate, EpochChange, Qc, Tc, Validator, ValidatorSet, Timeout
from .epochs import EpochMemory
from .genesis import Genesis
from .keys import KeyList
from .logs import AuditLeaf
from .payload import Batch, Block, Header, Item, Proposal, TxLeaf
from .peers import (
    BlocksResponse,
    CatchUpResponse,
    Evidence,
    OwnStatements,
    OwnStatementsRequest,
    RecoveryReport,
    RecoveryRequest,
    SyncRequest,
)
from .receipt import Receipt
from .records import CommitsRecord, OutboxHeads
from .state import EntryProof, StateProof
from .state_range import StateRange
from .statements import SIGNED, STATEMENTS

WIRE_TYPES = {
    kind.NAME: kind
    for kind in (
        *STATEMENTS,
        *SIGNED,
        Qc,
        Tc,
        Timeout,
        Validator,
        ValidatorSet,
        Decision,
        DecisionCertificate,
        EpochChange,
        Item,
        Batch,
        Header,
        Proposal,
        Block,
        SyncRequest,
        CatchUpResponse,
        BlocksResponse,
        OwnStatementsRequest,
        OwnStatements,
        RecoveryRequest,
        RecoveryReport,
        Evidence,
        KeyList,
        Genesis,
        TxLeaf,
        Receipt,
        EpochMemory,
        OutboxHeads,
        CommitsRecord,
        StateProof,
        EntryProof,
        StateRange,
        AuditLeaf,
    )
}
