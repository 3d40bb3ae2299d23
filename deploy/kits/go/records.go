package cybermesh

import (
	"fmt"
	"maps"
	"math"
	"slices"
)

const (
	recordBytesMax  = 256 << 10
	commitsBytesMax = 618_496
)

// Partition names a partition of a topic.
type Partition struct {
	Topic  string
	Number int32
}

var commitsPartition, epochsPartition = Partition{Topic: "control.commits.v1"}, Partition{Topic: "control.epochs.v1"}

// Leaf is the content of a record. The topic determines the message in Value.
type Leaf struct {
	Topic      string
	Partition  uint32
	Seq        uint64
	Key, Value []byte
	// Event is the encoded event, in the record of an applied event.
	Event []byte
}

// Subject is the normalized subject of an event or a rule.
type Subject struct{ Kind, Value string }

// EventRecord is a value on `control.events.v1`. The file outbound.proto documents the fields.
type EventRecord struct {
	EventID     []byte
	Outcome     Outcome
	DecidedAtMs uint64
	Subject     *Subject
	Nonce       []byte
	// Migration is the content that took effect instead of the producer's, if an operator replaced it.
	Migration *struct {
		SchemaVersion uint32
		Labels        []Label
		Payload       []byte
	}
	MigratedBy []byte
}

// RuleRecord is a value on `control.policy.v1`. The files outbound.proto and rule.proto document the fields.
type RuleRecord struct {
	Subject                 *Subject
	Action                  int32
	Scope                   string
	Origin                  int32
	Lifted                  bool
	Priority                uint32
	MadeAtMs, ExpiresAtMs   uint64
	Reason                  string
	RestsOn                 [][]byte
	RowKey, RowValue, Nonce []byte
	Cause                   *RuleCause
	Ending                  int32
	List                    string
}

// RuleCause is the offence for which a clause made a rule. The file outbound.proto documents the fields.
type RuleCause struct {
	Policy             string
	Revision           uint64
	Clause             string
	Count, Offence     uint32
	Distinct           bool
	SpanMs             uint64
	ScoreBp, Producers uint32
	Migrated           bool
	Keys               [][]byte
	Partners           []string
}

// DecodeValue decodes the value of a leaf.
func DecodeValue[Value EventRecord | RuleRecord](leaf *Leaf) (value Value, err error) {
	err = decodeProto(leaf.Value, recordBytesMax, "record", &value)
	return value, err
}

// DecodeEvent decodes [Leaf.Event]. Its texts may contain any character, so escape them before showing them.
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

// Status says what a consumer does with a record.
type Status string

const (
	// Next marks a proven record that follows the last one of its partition. Act only on these records.
	Next Status = "next"
	// Gap marks a proven record whose predecessors are missing. See [Follower.SkipTo].
	Gap Status = "gap"
	// Refused marks a record without a valid proof.
	Refused  Status = "refused"
	repeated Status = "repeated"
)

func statusOf(number, last uint64) Status {
	switch {
	case number <= last:
		return repeated
	case number == last+1:
		return Next
	}
	return Gap
}

var errUnproven = refuse("record.unproven", "no commits record or epoch change proves the record")

// A position is the last number that the consumer got from a partition. No later record is below the height.
type position struct{ seq, height uint64 }

// A verifier judges records without any I/O. A call that returns errUnproven changes nothing, and may be repeated.
type verifier struct {
	genesis   *genesis
	epochs    *epochs
	positions map[Partition]position
	// The position in the commits, which is 0 until the first proven record.
	commits  position
	outboxes map[uint64]outbox
	// The heads of the newest commits record, and its height.
	heads       map[Partition]uint64
	headsHeight uint64
}

func newVerifier(data []byte, chain Hash, topics []string) (*verifier, error) {
	opened, err := openGenesis(data, chain)
	if err != nil {
		return nil, err
	}
	positions := map[Partition]position{}
	for _, topic := range opened.Topics {
		if slices.Contains(topics, topic.Name) {
			for number := range int32(topic.Partitions) {
				positions[Partition{topic.Name, number}] = position{}
			}
		}
	}
	for _, topic := range topics {
		first := Partition{Topic: topic}
		if _, ok := positions[first]; !ok || first == commitsPartition || first == epochsPartition {
			return nil, fmt.Errorf("%s is not a topic of the chain's records, such as control.events.v1", topic)
		}
	}
	return &verifier{genesis: opened, epochs: newEpochs(&opened.head, chain, nil), positions: positions, outboxes: map[uint64]outbox{}}, nil
}

func (v *verifier) judgeEpochChange(data []byte) (Status, error) {
	change, err := decodeEpochValue(data)
	if err != nil {
		return Refused, err
	}
	status := statusOf(change.Decision.Epoch+1, v.epochs.newest().epoch)
	if status == Next {
		if err := v.epochs.extend(change); err != nil {
			return Refused, err
		}
	}
	return status, nil
}

func (v *verifier) judgeCommits(data []byte) (Status, error) {
	record, proof, err := decodeCommitValue(data)
	if err != nil {
		return Refused, err
	}
	d, heads := &record.Decision, v.headsOf(record)
	number := heads[commitsPartition]
	if d.Height <= v.commits.height {
		// A past height teaches nothing, because stolen retired keys could have signed it.
		if v.commits.seq == 0 || number > v.commits.seq {
			return Refused, refuse("record.order", "height %d follows height %d", d.Height, v.commits.height)
		}
		return repeated, nil
	}
	if err = proof.checkHistory(d, v.epochs.newest().chain); err == nil {
		err = v.epochs.prove(d, proof)
	}
	if CodeOf(err) == "receipt.epoch_unknown" {
		return Refused, errUnproven
	} else if err != nil {
		return Refused, err
	}
	v.outboxes[d.Height] = d.Outbox
	if d.Height > v.headsHeight {
		v.heads, v.headsHeight = heads, d.Height
	}
	if v.commits.seq > 0 && number != v.commits.seq+1 {
		return statusOf(number, v.commits.seq), nil
	}
	v.commits = position{number, d.Height}
	return Next, nil
}

func (v *verifier) headsOf(record *commitsRecord) map[Partition]uint64 {
	heads := map[Partition]uint64{}
	for _, topic := range record.Heads {
		for number, seq := range topic.Seqs {
			if int(topic.Topic) < len(v.genesis.Topics) {
				heads[Partition{v.genesis.Topics[topic.Topic].Name, int32(number)}] = seq
			}
		}
	}
	return heads
}

// judgeRecord returns the record unless it is refused or repeated.
func (v *verifier) judgeRecord(from Partition, data []byte) (Status, *controlRecord, error) {
	record, err := decodeRecord(data)
	if err != nil {
		return Refused, nil, err
	}
	if record.Leaf.Topic != from.Topic || record.Leaf.Partition != uint32(from.Number) {
		return Refused, nil, refuse("record.partition", "the record belongs to %s/%d", record.Leaf.Topic, record.Leaf.Partition)
	}
	status := statusOf(record.Leaf.Seq, v.positions[from].seq)
	if status == repeated {
		return repeated, nil, nil
	}
	box, isProven := v.outboxes[record.Height]
	if !isProven {
		return Refused, nil, errUnproven
	}
	if err := record.checkIn(box); err != nil {
		return Refused, nil, err
	}
	if status == Next {
		v.positions[from] = position{record.Leaf.Seq, record.Height}
	}
	return status, record, nil
}

// forgetOutboxes drops the heights that no partition needs any more.
func (v *verifier) forgetOutboxes() {
	needed := v.headsHeight
	for partition, at := range v.positions {
		if at.seq >= v.heads[partition] {
			at.height = v.headsHeight
			v.positions[partition] = at
		}
		needed = min(needed, at.height)
	}
	maps.DeleteFunc(v.outboxes, func(height uint64, _ outbox) bool { return height < needed })
}
