package cybermesh

import (
	"bytes"
	"slices"
	"testing"
)

// upgrade returns the first validators under a later protocol version, and the epoch change that leads there.
func (c *testChain) upgrade() (*testSet, []byte) {
	next := &testSet{1, c.retired.validators, c.retired.keys, 99}
	change := epochChange{Decision: decision{Chain: c.hash, Height: 5}, Next: next.validators}
	change.Certificate = c.retired.certify(&change.Decision, next)
	return next, canonical(change)
}

// laterEvent has an unknown field in its trace and another at its end, and breaks many rules of admission.
func laterEvent() []byte {
	return slices.Concat([]byte{0x72, 2, 0x30, 1}, encodeProto(Event{ContentSHA256: new(plainHash())[:]}), []byte{0xd0, 1, 7})
}

func TestReceiptKeepsUnknownFieldsAndOnlyNewValidatorsRetireKeys(t *testing.T) {
	c := newTestChain()
	_, upgrade := c.upgrade()
	leaf := txLeaf{Outcome: 9999, Item: item{Tag: 1, Bytes: encodeProto(signedEventMessage{Event: laterEvent(), Nonce: make([]byte, 16)})}}
	root, _, _ := leaf.read()
	d := decision{Chain: c.hash, Height: 1, Tx: tree{Size: 1, Root: root}}
	signed := c.retired.certify(&d, c.retired)
	for isRetired, change := range map[bool][]byte{false: upgrade, true: c.changes[0]} {
		file := []any{1, decoded[head](c.head), []any{decoded[epochChange](change)}, leaf, []Hash{}, d, []any{1, signed}}
		r := must(VerifyReceipt(canonical(file), c.hash, nil))
		if r.Retired != isRetired || r.Outcome.IsApplied() || r.Outcome.String() != "9999" {
			t.Errorf("the outcome is %v, and Retired is %v", r.Outcome, r.Retired)
		}
		if r.ID != tagged("event-id", laterEvent()) || !bytes.Equal(r.Event.Event.Bytes(), laterEvent()) {
			t.Error("the event has lost a field")
		}
	}
}

func TestPayloadHasOnePlaceAndOneForm(t *testing.T) {
	payload, hash := []byte{0xa2, 1, 1, 7}, encodeProto(Event{ContentSHA256: new(plainHash([]byte{7}))[:]})
	must(readEvent(slices.Concat(payload, hash), payloadOptional))
	for _, parts := range [][][]byte{
		{}, {hash, payload}, {payload, payload, hash}, {payload, hash, hash}, {{0xa2, 1, 0}, hash}, {{0xa0, 1, 7}, hash},
		{{0xa2, 1, 0x81, 0, 7}, hash}, {{0xa2, 0x81, 0, 1, 7}, hash}, {hash, {0xd5, 1, 0, 0, 0, 0}}, {hash, {0xd0, 1}},
	} {
		if _, err := readEvent(slices.Concat(parts...), payloadOptional); err == nil {
			t.Errorf("%x is accepted", parts)
		}
	}
}
