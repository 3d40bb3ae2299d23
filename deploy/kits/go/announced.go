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

// An epochValue is the value on control.epochs.v1.
type epochValue struct {
	Epoch, AfterHeight uint64
	Protocol           uint32
	Validators         []string
	Proof              []byte
}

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

func decodeEpochValue(data []byte) (*epochChange, error) {
	var value epochValue
	outer := decodeProto(data, epochChangeBytesMax+fieldsBytesMax, "wire", &value)
	change, err := decodeEpochChange(value.Proof)
	if err = cmp.Or(outer, err); err != nil {
		return nil, err
	}
	d := &change.Decision
	proven := epochValue{d.Epoch + 1, d.Height, d.NextProtocolVersion, nil, value.Proof}
	for _, member := range change.Next {
		proven.Validators = append(proven.Validators, member.Name)
	}
	return change, checkFields(data, proven)
}

func checkFields(data []byte, proven any) error {
	if !bytes.Equal(encodeProto(proven), data) {
		return refuse("record.field", "a readable field differs from the proof")
	}
	return nil
}
