package cybermesh

import (
	"bytes"
	"cmp"
)

// The readable fields add at most 16 KiB to a proof.
const fieldsBytesMax = 16 << 10

// A commitValue is the value on control.commits.v1.
type commitValue struct {
	Height          uint64
	Hash, StateRoot string
	TxCount         uint64
	Time            *timestamp
	Proof           []byte
}

type timestamp struct{ Seconds, Nanos uint64 }

func decodeCommitValue(data []byte) (*commitsRecord, *decisionProof, error) {
	var value commitValue
	outer := decodeProto(data, commitsBytesMax+fieldsBytesMax, "wire", &value)
	record, proof, err := decodeCommits(value.Proof)
	if err = cmp.Or(outer, err); err != nil {
		return nil, nil, err
	}
	d := &record.Decision
	time := &timestamp{d.TimeUs / 1e6, d.TimeUs % 1e6 * 1e3}
	return record, proof, checkFields(data, commitValue{d.Height, d.hash().String(), d.StateRoot.String(), d.Tx.Size, time, value.Proof})
}

func checkFields(data []byte, proven any) error {
	if !bytes.Equal(encodeProto(proven), data) {
		return refuse("record.field", "a readable field differs from the proof")
	}
	return nil
}
