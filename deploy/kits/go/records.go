package cybermesh

import "math"

const (
	recordBytesMax  = 256 << 10
	commitsBytesMax = 618_496
)

type partition struct {
	topic  string
	number int32
}

var commitsPartition, epochsPartition = partition{topic: "control.commits.v1"}, partition{topic: "control.epochs.v1"}

// Leaf is the content of a record. The topic determines the message in Value.
type Leaf struct {
	Topic      string
	Partition  uint32
	Seq        uint64
	Key, Value []byte
	// Event is the encoded event, in the record of an applied event.
	Event []byte
}

// DecodeEvent decodes an encoded event. Its texts may contain any character, so escape them before showing them.
func DecodeEvent(data []byte) (Event, error) { return readEvent(data, payloadRequired) }

type controlRecord struct {
	Leaf          *Leaf
	Height, Index uint64
	Path          [][]byte
}

func decodeRecord(data []byte) (*controlRecord, error) {
	record := new(controlRecord)
	if err := decodeProto(data, recordBytesMax, "record", record); err != nil {
		return nil, err
	}
	leaf := record.Leaf
	if leaf == nil || !isClean(leaf.Topic, 1, 64) || leaf.Seq == 0 || max(leaf.Seq, record.Height, record.Index) > math.MaxInt64 ||
		len(leaf.Key) > 512 || len(leaf.Value) > 128<<10 || len(record.Path) > 64 {
		return nil, refuse("record.field", "a field of the record is missing or exceeds its limit")
	}
	return record, nil
}

// checkAgainst verifies that a decision has emitted the record.
func (r *controlRecord) checkAgainst(d *decision) error {
	if r.Height != d.Height {
		return refuse("record.unproven", "the record belongs to another height")
	}
	return r.checkIn(d.Outbox)
}

// checkIn verifies that an outbox contains the record. The outbox covers an event by its id.
func (r *controlRecord) checkIn(box outbox) error {
	path, isWhole := hashesOf(r.Path)
	if !isWhole {
		return refuse("record.field", "a step of the path does not have 32 bytes")
	}
	covered := *r.Leaf
	if len(covered.Event) > 0 {
		event, err := DecodeEvent(covered.Event)
		if err != nil {
			return refuse("record.field", "the record's event is invalid: %v", err)
		}
		id := event.ID()
		covered.Event = id[:]
	}
	return verifyInclusion(leafHash(encodeProto(covered)), r.Index, box.Count, path, box.Root)
}

// A commitsRecord proves the outbox of one height, and announces the newest number of each partition.
type commitsRecord struct {
	_        struct{} `cbor:",toarray"`
	Decision decision
	Proof    union
	Heads    []struct {
		_     struct{} `cbor:",toarray"`
		Topic uint16
		Seqs  []uint64
	} `max:"32"`
}

func decodeCommits(data []byte) (*commitsRecord, *decisionProof, error) {
	record := new(commitsRecord)
	if err := decodeCBOR(data, commitsBytesMax, record); err != nil {
		return nil, nil, err
	}
	proof, err := decodeDecisionProof(record.Proof, &record.Decision)
	for i := 1; i < len(record.Heads) && err == nil; i++ {
		if record.Heads[i-1].Topic >= record.Heads[i].Topic {
			err = refuse("wire.malformed", "the heads do not ascend by topic")
		}
	}
	if box := record.Decision.Outbox; err == nil && (box.Count == 0 || box.HeadsHash != tagged("heads", canonical(record.Heads))) {
		err = refuse("record.heads", "the heads do not match the decision, or the decision has no records")
	}
	return record, proof, err
}

// headsOf returns the newest number of each partition of a topic. A missing entry stands for 0.
func (r *commitsRecord) headsOf(topic int) []uint64 {
	for _, heads := range r.Heads {
		if int(heads.Topic) == topic {
			return heads.Seqs
		}
	}
	return nil
}

// readRecord decodes a record that was read from this partition. [controlRecord.checkAgainst] then proves it.
func readRecord(from partition, data []byte) (*controlRecord, error) {
	record, err := decodeRecord(data)
	if err == nil && (record.Leaf.Topic != from.topic || record.Leaf.Partition != uint32(from.number)) {
		return nil, refuse("record.partition", "the record belongs to %s/%d", record.Leaf.Topic, record.Leaf.Partition)
	}
	return record, err
}
