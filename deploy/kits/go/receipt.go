package cybermesh

import (
	"cmp"
	"time"

	"github.com/fxamacker/cbor/v2"
)

const (
	receiptBytesMax = 64 << 20
	memoryBytesMax  = 80 << 10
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
	Head         head
	EpochChanges []cbor.RawMessage `max:"1024"`
	Leaf         txLeaf
	Path         []Hash `max:"64"`
	Decision     decision
	Proof        union

	changes []*epochChange
	proof   *decisionProof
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
	// Item has the proven bytes, and ID is set only for an event.
	Item []byte
	ID   Hash
	// Event is nil for other kinds. Its payload may be left out; see [Event.IsPayloadLeftOut].
	Event *SignedEvent
	// Outcome may be a rejection; see [Outcome.IsApplied].
	Outcome                         Outcome
	Epoch, Height, Index            uint64
	Time                            time.Time
	CertifiedEpoch, CertifiedHeight uint64
	// Retired means that the signers have been replaced, so that an attacker with their keys could have forged the receipt.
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
	if err := file.Head.check(chain); err != nil {
		return nil, err
	}
	leaf, d, top, known := file.Leaf, &file.Decision, &file.proof.Top, newEpochs(&file.Head, chain, remembered)
	hash, event, err := leaf.read()
	if cmp.Or(err, verifyInclusion(hash, leaf.Index, d.Tx.Size, file.Path, d.Tx.Root)) != nil {
		return nil, refuse("receipt.transaction", "the block does not contain this transaction with this outcome")
	}
	if err := file.proveDecision(chain, known); err != nil {
		return nil, err
	}
	receipt := &Receipt{
		Kind: itemKinds[leaf.Item.Tag], Item: leaf.Item.Bytes, Event: event, Outcome: Outcome(leaf.Outcome),
		Epoch: d.Epoch, Height: d.Height, Index: leaf.Index, Time: time.UnixMicro(int64(d.TimeUs)),
		CertifiedEpoch: top.Epoch, CertifiedHeight: top.Height, Retired: known.isRetired(top),
		Memory: canonical(epochMemory{Version: 1, Chain: chain, Ends: known.ends}),
	}
	if event != nil {
		receipt.ID = event.Event.ID()
	}
	return receipt, nil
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
	if err := cmp.Or(decodeCBOR(data, receiptBytesMax, file), checkFormat(file.Version), checkFormat(file.Head.Version)); err != nil {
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

// read returns the leaf's hash, and its event if it has one. An event's id, nonce and seal stand for its bytes.
func (l txLeaf) read() (Hash, *SignedEvent, error) {
	if itemKinds[l.Item.Tag] != "event" {
		return leafHash(canonical(l)), nil, nil
	}
	signed, err := decodeSignedEvent(l.Item.Bytes, payloadOptional)
	if err != nil {
		return Hash{}, nil, err
	}
	covered := []any{l.Item.Tag, []any{signed.Event.ID(), signed.Nonce, signed.Seal.hash()}}
	return leafHash(canonical([]any{l.Index, l.Author, l.Outcome, covered})), signed, nil
}
