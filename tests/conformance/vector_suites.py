"""One function for each vector suite, which computes the kit's answer to a case.

An answer is a dictionary of fields, such as `expect`, an id or a root. The runner compares these fields with the
case. Byte fields are hex, as in the files.
"""

from cybermesh import cbor, ed25519, hashes, messages, mldsa, trees
from cybermesh.announced import decode_value
from cybermesh.bundle import Bundle
from cybermesh.certificates import Committee
from cybermesh.consensus import Decision, DecisionCertificate, EpochChange, Validator, ValidatorSet
from cybermesh.epochs import EpochMemory, KnownEpochs, read_memory
from cybermesh.events import SignedEvent
from cybermesh.genesis import GenesisHead, open_genesis
from cybermesh.keys import KeyList
from cybermesh.outbox import check_in_outbox, record_from_bytes
from cybermesh.receipt import CERTIFICATE, HISTORY, HistoryProof, Receipt, TxLeaf, prove, verify_receipt
from cybermesh.records import COMMITS, EPOCHS, CommitsRecord, OutboxHeads, check_emitted, read_record
from cybermesh.refusal import Refusal, ensure
from cybermesh.schema import decode_canonical
from cybermesh.state import EntryProof, StateProof, SubtreeList, check_state, inner_hash, leaf_hash

# The suites of rules that only nodes apply.
OF_NODES = {"agent", "consistency", "governance", "key", "log", "login", "part", "range", "redrive"}
WIRE_TYPES = {
    kind.NAME: kind
    for kind in (
        *(GenesisHead, Validator, ValidatorSet, Decision, DecisionCertificate, EpochChange, EpochMemory),
        *(KeyList, TxLeaf, Receipt, OutboxHeads, CommitsRecord, StateProof, EntryProof),
    )
}
LEVELS = {"ml-dsa-44": 2, "ml-dsa-65": 3, "ml-dsa-87": 4}


def concerns_the_kit(suite: str, case) -> bool:
    """Leaves out the messages that only nodes read, the rules of a genesis, and the safety of a validator set."""
    if suite == "genesis":
        return case["expect"] in ("ok", "genesis.other")
    if suite == "certificate" and case["expect"].startswith(("key.", "validator_set.")):
        return False
    return suite not in ("encoding", "certificate") or case["type"] in WIRE_TYPES


def hexes(items):
    """A list of byte strings from a list of hex."""
    return [bytes.fromhex(item) for item in items]


def expect(action, *arguments) -> dict:
    """Returns `ok` with the action's result, or the code of its refusal."""
    try:
        return {"expect": "ok", **(action(*arguments) or {})}
    except Refusal as refusal:
        return {"expect": refusal.code}


def _key_list(text: str) -> KeyList:
    return decode_canonical(KeyList, bytes.fromhex(text))


def hash_case(case) -> dict:
    data, domain = bytes.fromhex(case["input"]), case["domain"]
    return {
        "tagged": hashes.tagged(domain, data).hex(),
        "pae": hashes.pae(domain, data).hex(),
    }


def encoding(case) -> dict:
    def action():
        data = bytes.fromhex(case["bytes"])
        message = decode_canonical(WIRE_TYPES[case["type"]], data)
        if message.encoded() != data or cbor.encode(cbor.decode(data)) != data:
            raise AssertionError("the decoder accepted a second encoding")

    return expect(action)


def signature(case) -> dict:
    key, message, signed = hexes([case["key"], case["message"], case["signature"]])
    if case["rule"] in LEVELS:
        return {"valid": mldsa.is_valid(LEVELS[case["rule"]], key, message, signed)}
    rule = {"zip215": ed25519.is_valid_zip215, "strict": ed25519.is_valid_strict}[case["rule"]]
    return {"valid": rule(key, message, signed)}


def key_list(case) -> dict:
    def action():
        found = _key_list(case["bytes"])
        return {"kid": found.kid().hex()}

    return expect(action)


def tree(case) -> dict:
    return {"root": trees.root(hexes(case["leaves"])).hex()}


def inclusion(case) -> dict:
    leaf, root = hexes([case["leaf"], case["root"]])
    return expect(trees.verify_inclusion, leaf, case["index"], case["size"], hexes(case["path"]), root)


def event(case) -> dict:
    def action():
        signed = SignedEvent.decode(bytes.fromhex(case["bytes"]))
        signed.seal.verify(_key_list(case["key_list"]), case["demand"])
        return {"id": signed.event.id.hex()}

    return expect(action)


def bundle(case) -> dict:
    try:
        found = Bundle.decode(bytes.fromhex(case["bytes"]))
        found.seal.verify(_key_list(case["key_list"]), case["demand"])
    except Refusal as refusal:
        return {"expect": refusal.code, "event": refusal.event}
    ids = [signed.event.id.hex() for signed in found.events]
    return {"expect": "ok", "id": found.id().hex(), "seal": found.seal.hash().hex(), "ids": ids}


def certificate(case) -> dict:
    chain, members, data = hexes([case["committee_chain"], case["committee_set"], case["bytes"]])
    committee = Committee(
        chain,
        case["committee_epoch"],
        case["committee_scheme"],
        decode_canonical(ValidatorSet, members),
        case["committee_root_height"],
        case["committee_protocol"],
    )

    def action():
        check = committee.follow if case["type"] == EpochChange.NAME else committee.check_certificate
        check(decode_canonical(WIRE_TYPES[case["type"]], data))

    return expect(action)


def genesis(case) -> dict:
    def action():
        open_genesis(bytes.fromhex(case["bytes"]), bytes.fromhex(case["trusted"]))

    return expect(action)


def record(case) -> dict:
    def action():
        decision = decode_canonical(Decision, bytes.fromhex(case["decision"]))
        found = record_from_bytes(bytes.fromhex(case["bytes"]))
        # The kit looks a record's decision up by its height.
        ensure(found.height == decision.height, "record.height", "another height")
        check_in_outbox(found, decision.outbox)

    return expect(action)


def receipt(case) -> dict:
    def action():
        chain = bytes.fromhex(case["chain"])
        memory = read_memory(bytes.fromhex(case["memory"]), chain) if case.get("memory") is not None else None
        producer = _key_list(case["producer"]) if case.get("producer") is not None else None
        verified = verify_receipt(bytes.fromhex(case["bytes"]), chain, memory, producer)
        plain = (
            "kind",
            "outcome",
            "height",
            "index",
            "time_us",
            "epoch",
            "certified_height",
            "certified_epoch",
            "payload_left_out",
        )
        answer = {name: getattr(verified, name) for name in plain}
        answer["producer_check"] = verified.producer
        if verified.kind == "event":
            answer["item"] = verified.item.hex()
        return answer | {"memory_after": verified.memory.encoded().hex(), "expect": verified.assurance()}

    return expect(action)


def state(case) -> dict:
    def action():
        decision = decode_canonical(Decision, bytes.fromhex(case["decision"]))
        check_state(decode_canonical(StateProof, bytes.fromhex(case["bytes"])), decision)

    return expect(action)


def subtree(case) -> dict:
    def action():
        subtree_id, proof, root = hexes([case["subtree"], case["bytes"], case["root"]])
        rows = SubtreeList(subtree_id, decode_canonical(EntryProof, proof), root)
        for page in case["pages"]:
            rows.add([hexes(row) for row in page])
        return {"found": [[key.hex(), value.hex()] for key, value in rows.finish().items()]}

    return expect(action)


def commits(case) -> dict:
    """Judges by the steps of wire.md, "Live consumers". The kit's follower uses the same checks, and drops refusals."""
    genesis = open_genesis(*hexes([case["genesis"], case["chain"]]))
    known, topic = KnownEpochs(genesis.committee, [], None), genesis.topics.index([COMMITS[0], 1])
    last = height = 0

    def judge_epoch_change(value: bytes) -> str:
        change = decode_value(EpochChange, value)
        status = _status(change.decision.epoch + 1, len(known.committees) - 1)
        if status == "next":
            known.extend(change)
        return status

    def judge_commit(value: bytes) -> str:
        nonlocal last, height
        commit = decode_value(CommitsRecord, value)
        [number] = commit.heads_of(topic)
        if commit.decision.height <= height:
            return "repeated" if last and number <= last else "record.order"
        prove(commit.decision, commit.decision_proof, genesis.committee.chain, known)
        if (status := _status(number, last) if last else "next") == "next":
            last, height = number, commit.decision.height
        return status

    judged = []
    for published in case["records"]:
        judge = judge_epoch_change if published["topic"] == EPOCHS[0] else judge_commit
        try:
            judged.append(judge(bytes.fromhex(published["value"])))
        except Refusal as refusal:
            judged.append(refusal.code.replace("receipt.epoch_unknown", "record.unproven"))
    return {"judged": judged}


def _status(number: int, last: int) -> str:
    return "repeated" if number <= last else "next" if number == last + 1 else "gap"


def proofs(case) -> dict:
    chain, head = hexes([case["chain"], case["head"]])
    try:
        changes = [decode_canonical(EpochChange, change) for change in hexes(case["epoch_changes"])]
        known = KnownEpochs(decode_canonical(GenesisHead, head).committee(chain), changes, None)
        top, facts = {"record": _proven_record, "rules": _proven_rules}[case["kind"]](case, chain, known)
    except Refusal:
        return {"expect": "unproven"}
    return {"expect": "rests on retired keys" if known.rests_on_retired_keys(top) else "verified", **facts}


def _proven_record(case, chain: bytes, known: KnownEpochs) -> tuple:
    commit = decode_value(CommitsRecord, bytes.fromhex(case["commit"]))
    record = read_record((case["topic"], case["partition"]), bytes.fromhex(case["record"]))
    check_emitted(record, commit.decision)
    return prove(commit.decision, commit.decision_proof, chain, known), {}


def _proven_rules(case, chain: bytes, known: KnownEpochs) -> tuple:
    decision = decode_canonical(Decision, bytes.fromhex(case["decision"]))
    signed = decode_canonical(DecisionCertificate, bytes.fromhex(case["certificate"]))
    proof = CERTIFICATE, signed
    if case["newer"]:
        newer = decode_canonical(Decision, bytes.fromhex(case["newer"]))
        proof = HISTORY, HistoryProof(decision=newer, certificate=signed, path=hexes(case["path"]))

    entry = decode_canonical(EntryProof, bytes.fromhex(case["entry"]))
    rows = SubtreeList(b"\x0b" + case["scope"].encode() + b"\0", entry, decision.state_root)
    rows.add([hexes(row) for row in case["rows"]])
    return prove(decision, proof, chain, known), {
        "found": [[key.hex(), value.hex()] for key, value in rows.finish().items()]
    }


def example(case) -> dict:
    """Computes each hash by the formula that `docs/guides/verify.md` gives for it."""
    chain, data, row = hexes([case["chain"], case["receipt"], case["state_proof"]])
    verified = verify_receipt(data, chain)
    decoded, proof = decode_canonical(Receipt, data), decode_canonical(StateProof, row)
    top, epoch_change = decoded.decision_proof[1], decoded.epoch_changes[0]
    check_state(proof, top.decision)
    upper, sha256 = proof.subtree, hashes.sha256
    wrapper = messages.SignedEvent.FromString(verified.content)
    signatures = messages.SignedEvent(signatures=wrapper.signatures).SerializeToString()

    def signed(decision):
        statement = cbor.encode([chain, decision.epoch, decision.view, decision.height, decision.hash()])
        return hashes.sha256(hashes.pae(hashes.ATTESTATION, statement))

    steps = {
        "chain": hashes.tagged(hashes.GENESIS, decoded.head.encoded()),
        "set 0": decoded.head.validators.hash(),
        "event id": verified.item,
        "bundle root": (found := trees.leaf_hash(verified.item + wrapper.nonce)),
        "seal hash": (found := hashes.tagged(hashes.SEAL, b"\0\1" + found + signatures)),
        "tx leaf": (
            found := trees.leaf_hash(cbor.encode([1, 1, 1, [1, [verified.item, wrapper.nonce, found]]]))
        ),
        "tx path 0": decoded.path[0],
        "tx node": (found := trees.node_hash(decoded.path[0], found)),
        "tx path 1": decoded.path[1],
        "tx root": trees.node_hash(found, decoded.path[1]),
        "decision 1": decoded.decision.hash(),
        "history leaf": (found := trees.leaf_hash(decoded.decision.hash())),
        "history path 0": top.path[0],
        "history node": (found := trees.node_hash(top.path[0], found)),
        "history path 1": top.path[1],
        "history root": trees.node_hash(found, top.path[1]),
        "decision 2": epoch_change.decision.hash(),
        "signed 2": signed(epoch_change.decision),
        "set 1": epoch_change.next.hash(),
        "decision 4": top.decision.hash(),
        "signed 4": signed(top.decision),
        "key hash": sha256(b"\x07acme\0a"),
        "value hash": sha256(b"1"),
        "row leaf": (found := leaf_hash(sha256(b"\x07acme\0a"), sha256(b"1"))),
        "row sibling": proof.siblings[0],
        "subtree root": (found := inner_hash(found, proof.siblings[0])),
        "salt": upper.entry.salt,
        "entry leaf": (
            found := leaf_hash(sha256(b"\x07acme\0"), sha256(found + bytes(7) + b"\2" + upper.entry.salt))
        ),
        "entry sibling": upper.siblings[0],
        "tenant root": (found := inner_hash(upper.siblings[0], found)),
        "tenant leaf": (found := leaf_hash(sha256(b"acme"), sha256(found))),
        "tenant sibling": upper.tenant_siblings[0],
        "state root": inner_hash(upper.tenant_siblings[0], found),
    }
    return {"expect": verified.assurance(), "steps": [[name, value.hex()] for name, value in steps.items()]}


SUITES = {
    "hash": hash_case,
    "encoding": encoding,
    "signature": signature,
    "key_list": key_list,
    "tree": tree,
    "inclusion": inclusion,
    "event": event,
    "bundle": bundle,
    "certificate": certificate,
    "genesis": genesis,
    "record": record,
    "receipt": receipt,
    "state": state,
    "subtree": subtree,
    "commits": commits,
    "proofs": proofs,
    "example": example,
}
