package cybermesh

import (
	"cmp"
	"time"

	"github.com/fxamacker/cbor/v2"
)

const (
	receiptBytesMax = 64 << 20
	memoryBytesMax  = 64 << 10
	itemBytesMax    = 256 << 10
)

// The kinds of items, by their tags.
var itemKinds = map[uint8]string{1: "event", 2: "governance", 3: "evidence", 4: "report", 5: "redrive"}

type item struct {
	_     struct{} `cbor:",toarray"`
	Tag   uint8
	Bytes []byte `max:"262144"`
}

type txLeaf struct {
	_       struct{} `cbor:",toarray"`
	Index   uint64
	Author  uint8 `max:"127"`
	Outcome uint16
	Item    item
}

type receiptFile struct {
	_            struct{} `cbor:",toarray"`
	Version      uint16
	Genesis      []byte            `max:"16777216"`
	EpochChanges []cbor.RawMessage `max:"1024"`
	Leaf         txLeaf
	Path         []Hash `max:"64"`
	Decision     decision
	Proof        union

	changes []*epochChange
	proof   *decisionProof
}

func (f *receiptFile) UnmarshalCBOR(data []byte) error {
	type fields receiptFile
	return decodeVersioned(data, 1, (*fields)(f))
}

type epochMemory struct {
	_       struct{} `cbor:",toarray"`
	Version uint16
	Chain   Hash
	Ends    []epochEnd `max:"1024"`
}

// Receipt holds the facts that a valid receipt proves.
type Receipt struct {
	// Kind is `event`, `governance`, `evidence`, `report` or `redrive`.
	Kind string
	ID   Hash
	// Event is nil for other kinds. Its payload may be left out; see [Event.IsPayloadLeftOut].
	Event *SignedEvent
	// Outcome may be a rejection.
	Outcome                         Outcome
	Epoch, Height, Index            uint64
	Time                            time.Time
	CertifiedEpoch, CertifiedHeight uint64
	// Retired means that the certificate's epoch has ended, so that an attacker with its keys could have forged the receipt.
	Retired bool
	// Memory holds the known ends of epochs, for the next call of [VerifyReceipt].
	Memory []byte
}

// VerifyReceipt proves the outcome of a transaction from the genesis hash. `memory` comes from an earlier receipt, or is nil.
//
// The proof does not depend on the producer's signatures, which the validators have verified. [Seal.Verify] checks them again.
func VerifyReceipt(data []byte, chain Hash, memory []byte) (*Receipt, error) {
	remembered, err := decodeMemory(memory, chain)
	if err != nil {
		return nil, err
	}
	file, err := decodeReceipt(data)
	if err != nil {
		return nil, err
	}
	opened, err := openGenesis(file.Genesis, chain)
	if err != nil {
		return nil, err
	}
	leaf, d, top, known := file.Leaf, &file.Decision, &file.proof.Top, newEpochs(opened, chain, remembered)
	// A newer version may have outcomes and events that the module cannot read.
	tooNew := checkNotTooNew(d.ProtocolVersion)
	if _, ok := outcomes[Outcome(leaf.Outcome)]; !ok {
		return nil, cmp.Or(tooNew, refuse("receipt.outcome", "the outcome %d is unknown", leaf.Outcome))
	}
	if verifyInclusion(leaf.hash(), leaf.Index, d.Tx.Size, file.Path, d.Tx.Root) != nil {
		return nil, cmp.Or(tooNew, refuse("receipt.transaction", "the block does not contain this transaction with this outcome"))
	}
	if err := file.proveDecision(chain, known); err != nil {
		return nil, err
	}
	id, event, err := leaf.Item.identify()
	if err != nil {
		return nil, err
	}
	return &Receipt{
		Kind: itemKinds[leaf.Item.Tag], ID: id, Event: event, Outcome: Outcome(leaf.Outcome),
		Epoch: d.Epoch, Height: d.Height, Index: leaf.Index, Time: time.UnixMicro(int64(d.TimeUs)),
		CertifiedEpoch: top.Epoch, CertifiedHeight: top.Height, Retired: known.hasEnded(top.Epoch),
		Memory: canonical(epochMemory{Version: 1, Chain: chain, Ends: known.ends}),
	}, nil
}

func decodeMemory(data []byte, chain Hash) ([]epochEnd, error) {
	var memory epochMemory
	isValid := data == nil || decodeCBOR(data, memoryBytesMax, &memory) == nil && memory.Version == 1 && memory.Chain == chain
	for i := 1; i < len(memory.Ends); i++ {
		isValid = isValid && memory.Ends[i-1].Height < memory.Ends[i].Height
	}
	if !isValid {
		return nil, refuse("receipt.memory", "the memory is damaged, or belongs to another chain")
	}
	return memory.Ends, nil
}

func decodeReceipt(data []byte) (file *receiptFile, err error) {
	file = new(receiptFile)
	if err := cmp.Or(decodeCBOR(data, receiptBytesMax, file), checkFormat(file.Version, 1)); err != nil {
		return nil, err
	}
	if itemKinds[file.Leaf.Item.Tag] == "" {
		return nil, refuse("wire.malformed", "the item has an unknown kind")
	}
	for _, encoded := range file.EpochChanges {
		change, err := decodeEpochChange(encoded)
		if err != nil {
			return nil, err
		}
		file.changes = append(file.changes, change)
	}
	file.proof, err = decodeDecisionProof(file.Proof, &file.Decision)
	return file, err
}

func (f *receiptFile) proveDecision(chain Hash, known *epochs) error {
	if err := f.proof.checkHistory(&f.Decision, chain); err != nil {
		return err
	}
	// A fork must be reported as one, whatever else is wrong with the epoch changes.
	for epoch := range min(len(f.changes), len(known.ends)) {
		if endOf(&f.changes[epoch].Decision) != known.ends[epoch] {
			return errFork
		}
	}
	for _, change := range f.changes {
		if err := known.extend(change); err != nil {
			return err
		}
	}
	return known.prove(&f.Decision, f.proof)
}

// hash returns the leaf's hash, in which an event's id, nonce and seal stand for its bytes.
func (l txLeaf) hash() Hash {
	if itemKinds[l.Item.Tag] != "event" {
		return leafHash(canonical(l))
	}
	covered := []any{0, l.Item.Bytes}
	if signed, err := decodeSignedEvent(l.Item.Bytes, payloadOptional); err == nil {
		covered = []any{l.Item.Tag, []any{signed.Event.ID(), signed.Nonce, signed.Seal.hash()}}
	}
	return leafHash(canonical([]any{l.Index, l.Author, l.Outcome, covered}))
}

type signedStatement struct {
	_         struct{} `cbor:",toarray"`
	Statement []cbor.RawMessage
	Author    uint8
	Signature []byte
}

// identify returns the id of a proven item. Of other items than events, the function reads only what the id covers.
func (i item) identify() (Hash, *SignedEvent, error) {
	switch kind := itemKinds[i.Tag]; kind {
	case "event":
		signed, err := decodeSignedEvent(i.Bytes, payloadOptional)
		if err != nil {
			return Hash{}, nil, err
		}
		return signed.Event.ID(), signed, nil
	case "report":
		var report signedStatement
		err := decodeCBOR(i.Bytes, itemBytesMax, &report)
		return tagged("log-report-id", canonical([]any{report.Statement, report.Author})), nil, err
	case "evidence":
		id, err := evidenceID(i.Bytes)
		return id, nil, err
	default:
		var signed struct {
			Content    []byte
			Signatures []Signature
		}
		err := decodeProto(i.Bytes, itemBytesMax, kind, &signed)
		return tagged(kind+"-id", signed.Content), nil, err
	}
}

func evidenceID(data []byte) (Hash, error) {
	const batchHeaders = 5
	var evidence struct {
		_    struct{} `cbor:",toarray"`
		Tag  uint8
		Pair [2]signedStatement
	}
	if decodeCBOR(data, itemBytesMax, &evidence) != nil || len(evidence.Pair[0].Statement) < 4 {
		return Hash{}, refuse("wire.malformed", "the evidence is malformed")
	}
	first := evidence.Pair[0]
	chain, epoch, slot := first.Statement[0], first.Statement[1], first.Statement[2]
	if evidence.Tag == batchHeaders {
		epoch, slot = first.Statement[2], first.Statement[3]
	}
	return tagged("evidence", canonical([]any{evidence.Tag, chain, epoch, first.Author, slot})), nil
}
