"""One function for each vector suite, which computes the kit's answer to a case.

An answer is a dictionary of fields, such as `expect`, an id or a root. The runner compares these fields with the
case. Byte fields are hex, as in the files.
"""

import io

from cybermesh import agents, cbor, ed25519, hashes, mldsa, trees
from cybermesh.bundle import Bundle
from cybermesh.certificates import Committee, check
from cybermesh.consensus import Decision, ValidatorSet
from cybermesh.epochs import read_memory
from cybermesh.events import SignedEvent
from cybermesh.genesis import open_genesis
from cybermesh.keys import ED25519, KeyList, check_ed25519_key, check_ml_dsa_key
from cybermesh.logs import are_linked
from cybermesh.messages import EVENT, SIGNED_EVENT
from cybermesh.protobuf import decode, encode
from cybermesh.receipt import Receipt, verify_receipt
from cybermesh.records import RecordVerifier
from cybermesh.refusal import Refusal
from cybermesh.saved import check_saved, read_saved
from cybermesh.schema import decode_canonical
from cybermesh.state import EntryProof, StateProof, SubtreeList, check_state, inner_hash, leaf_hash
from cybermesh.state_range import StateRange, check_range
from cybermesh.transactions import SignedGovernance, SignedRedrive, check_record, record_from_bytes
from cybermesh.wire_types import WIRE_TYPES
from snapshot_parts import PartPiece, check_parts

LEVELS = {"ml-dsa-44": 2, "ml-dsa-65": 3, "ml-dsa-87": 4}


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
    known = domain if domain in hashes.DOMAINS else "a domain that the kit does not know"
    return {
        "domain": known,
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


def key(case) -> dict:
    check_key = check_ed25519_key if case["algorithm"] == ED25519 else check_ml_dsa_key
    return {"sound": expect(lambda: check_key(bytes.fromhex(case["key"])))["expect"] == "ok"}


def key_list(case) -> dict:
    def action():
        found = _key_list(case["bytes"])
        registration = expect(found.check_for_registration)["expect"]
        return {"kid": found.kid().hex(), "registration": registration}

    return expect(action)


def tree(case) -> dict:
    return {"root": trees.root(hexes(case["leaves"])).hex()}


def inclusion(case) -> dict:
    leaf, root = hexes([case["leaf"], case["root"]])
    return expect(trees.verify_inclusion, leaf, case["index"], case["size"], hexes(case["path"]), root)


def consistency(case) -> dict:
    old, new = hexes([case["old_root"], case["new_root"]])
    return expect(trees.verify_consistency, case["old_size"], old, case["new_size"], new, hexes(case["path"]))


def event(case) -> dict:
    answer = {}

    def action():
        signed = SignedEvent.decode(bytes.fromhex(case["bytes"]))
        if case.get("custody") is not None:
            holders = {one.kid(): one for one in map(_key_list, case["custody"])}
            answer["custody_expect"] = expect(signed.check_custody, holders)["expect"]
        signed.seal.verify(_key_list(case["key_list"]), case["demand"])
        return {"id": signed.id().hex()}

    return {**expect(action), **answer}


def bundle(case) -> dict:
    try:
        found = Bundle.decode(bytes.fromhex(case["bytes"]))
        found.seal.verify(_key_list(case["key_list"]), case["demand"])
    except Refusal as refusal:
        return {"expect": refusal.code, "event": refusal.event}
    ids, signed = [one.id().hex() for one in found.events], [hashes.sha256(one).hex() for one in found.signed_events()]
    return {"expect": "ok", "id": found.id().hex(), "seal": found.seal.hash().hex(), "ids": ids, "signed": signed}


def certificate(case) -> dict:
    chain, members, block = hexes(
        [case["committee_chain"], case["committee_set"], case["committee_root_block"]]
    )
    committee = Committee(
        chain,
        case["committee_epoch"],
        case["committee_scheme"],
        decode_canonical(ValidatorSet, members),
        case["committee_root_height"],
        block,
        case["committee_protocol"],
    )
    return expect(
        lambda: check(decode_canonical(WIRE_TYPES[case["type"]], bytes.fromhex(case["bytes"])), committee)
    )


def genesis(case) -> dict:
    def action():
        found = open_genesis(bytes.fromhex(case["bytes"]), bytes.fromhex(case["trusted"]))
        return {"first_block": found.first_header().id().hex()}

    return expect(action)


def governance(case) -> dict:
    def action():
        signed = SignedGovernance(bytes.fromhex(case["bytes"]))
        signed.verify(
            bytes.fromhex(case["chain"]), case["threshold"], [_key_list(one) for one in case["administrators"]]
        )
        return {"id": signed.id().hex()}

    return expect(action)


def redrive(case) -> dict:
    def action():
        signed = SignedRedrive(bytes.fromhex(case["bytes"]))
        signed.verify(bytes.fromhex(case["chain"]), _key_list(case["operator"]))
        return {"id": signed.id().hex()}

    return expect(action)


def record(case) -> dict:
    def action():
        decision = decode_canonical(Decision, bytes.fromhex(case["decision"]))
        check_record(record_from_bytes(bytes.fromhex(case["bytes"])), decision)

    return expect(action)


def agent(case) -> dict:
    def action():
        inner = decode(EVENT, bytes.fromhex(case["bytes"]))
        payload = agents.read_payload(inner)
        if inner.type == agents.ENFORCED:
            return {"chain": payload.chain.hex(), "height": payload.height}
        return {"kid": agents.verify_enrolment(inner, payload, bytes.fromhex(case["chain"])).kid().hex()}

    return expect(action)


def login(case) -> dict:
    def action():
        agents.verify_login(*hexes([case["bytes"], case["chain"]]), _key_list(case["key_list"]))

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
        answer |= {"item": verified.item.hex(), "producer_check": verified.producer}
        return answer | {"memory_after": verified.memory.encoded().hex(), "expect": verified.assurance()}

    return expect(action)


def saved(case) -> dict:
    genesis, chain, data = hexes([case["genesis"], case["chain"], case["bytes"]])
    try:
        report = check_saved(genesis, chain, [io.BytesIO(data)], case["topics"], case["part"])
    except Refusal as refusal:
        return {"expect": refusal.code}
    found = [
        {
            "topic": one.partition_id[0],
            "partition": one.partition_id[1],
            "offset": one.offset,
            "number": one.number,
            "code": one.refusal.code,
        }
        for one in report.findings
    ]
    unchecked = [[*partition_id, count] for partition_id, count in report.unchecked.items()]
    return {"expect": report.status(), "findings": found, "unchecked": unchecked, "repeated": report.repeated}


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


def part(case) -> dict:
    def parts(file):
        while length := file.read(4):
            yield decode_canonical(PartPiece, file.read(int.from_bytes(length, "big"))).content[1]

    def action():
        data, decision = hexes([case["bytes"], case["decision"]])
        return {"rows": len(check_parts(parts(io.BytesIO(data)), decode_canonical(Decision, decision)))}

    return expect(action)


def range_case(case) -> dict:
    def action():
        data, root = hexes([case["bytes"], case["root"]])
        found = check_range(decode_canonical(StateRange, data), root)
        return {"found": b"".join(leaf.key + leaf.value for leaf in found).hex()}

    return expect(action)


def commits(case) -> dict:
    genesis, chain, data = hexes([case["genesis"], case["chain"], case["bytes"]])
    consumer, status = RecordVerifier(genesis, chain), []
    for partition_id, offset, value in read_saved(io.BytesIO(data)):
        consumer.push(partition_id, offset, value)
        consumer.mark_pending()
        consumer.expire_marked()
        status += [read.refusal.code if read.refusal else read.status for read in consumer.poll()]
    return {"judged": status}


def log(case) -> dict:
    data = hexes(case["leaves"])
    leaves = [decode_canonical(WIRE_TYPES[case["type"]], one) for one in data]
    return {"linked": are_linked(leaves), "root": trees.root(data).hex()}


def example(case) -> dict:
    """Computes each hash by the formula that `docs/guides/verify.md` gives for it."""
    chain, data, row = hexes([case["chain"], case["receipt"], case["state_proof"]])
    verified = verify_receipt(data, chain)
    decoded, proof = decode_canonical(Receipt, data), decode_canonical(StateProof, row)
    top, epoch_change = decoded.decision_proof[1], decoded.epoch_changes[0]
    check_state(proof, top.decision)
    upper, sha256 = proof.subtree, hashes.sha256
    wrapper = decode(SIGNED_EVENT, decoded.leaf.item.received())
    signatures = encode(SIGNED_EVENT, SIGNED_EVENT.new(signatures=wrapper.signatures))

    def signed(decision):
        statement = cbor.encode([chain, decision.epoch, decision.view, decision.height, decision.hash()])
        return hashes.sha256(hashes.pae(hashes.ATTESTATION, statement))

    steps = {
        "chain": hashes.tagged(hashes.GENESIS, decoded.genesis),
        "set 0": open_genesis(decoded.genesis, chain).validators.hash(),
        "event id": verified.item,
        "bundle root": (found := trees.leaf_hash(verified.item + wrapper.nonce)),
        "seal hash": (found := hashes.tagged(hashes.SEAL, b"\0\1" + found + signatures)),
        "tx leaf": (found := trees.leaf_hash(cbor.encode([1, 1, 1, [1, [verified.item, wrapper.nonce, found]]]))),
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
        "entry leaf": (found := leaf_hash(sha256(b"\x07acme\0"), sha256(found + bytes(7) + b"\2" + upper.entry.salt))),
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
    "key": key,
    "key_list": key_list,
    "tree": tree,
    "inclusion": inclusion,
    "consistency": consistency,
    "event": event,
    "bundle": bundle,
    "certificate": certificate,
    "genesis": genesis,
    "governance": governance,
    "redrive": redrive,
    "record": record,
    "agent": agent,
    "login": login,
    "receipt": receipt,
    "saved": saved,
    "state": state,
    "subtree": subtree,
    "range": range_case,
    "part": part,
    "commits": commits,
    "log": log,
    "example": example,
}
