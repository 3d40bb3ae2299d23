package cybermesh

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"
)

const (
	patienceDefault = 15 * time.Second
	// A record usually follows its commits record within this time.
	usualWait = 250 * time.Millisecond
	// A bridge may learn of an epoch this much earlier than the follower's nodes.
	epochWait = time.Second
	// A node may be a little behind Kafka, so a follower that starts at a node's height steps back this many records.
	overlap = 32
)

// Record is a proven record.
type Record struct {
	Leaf
	Position Position
	Height   uint64
}

// Records works like [Home.Events] for any topic of `control.*` but commits and epochs, and leaves the values encoded.
func (h *Home) Records(ctx context.Context, topic string, after Position) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		f, err := h.newFollower(topic)
		if err != nil {
			yield(Record{}, err)
			return
		}
		defer f.kafka.client.Close()

		if after == Now {
			err = f.startNow(ctx, "the newest records", func(*rows, *decision) error { return nil })
		} else if after != Oldest {
			err = f.resume(after)
		}
		if err == nil {
			err = f.follow(ctx, yield)
		}
		if err != errStopped {
			yield(Record{}, err)
		}
	}
}

// A follower gives each proven record of one topic once, or a [Gap].
//
// The commits records lead. Each names the hash of the one before it, and the newest number of each partition. The follower
// therefore knows which record comes next, and drops all others: forgeries, repeats, and records that are out of order.
// Only a node can reveal that Kafka withholds the newest commits records, so the follower asks one at intervals.
//
// The follower reads no commits record before its position. It keeps one decision, and a bounded queue for each partition.
type follower struct {
	cursor
	chain    Hash
	topic    string
	index    int
	patience time.Duration
	kafka    *partitions
	nodes    nodes

	known       *epochs
	epochsAsked time.Time
	holes       map[int]hole
	// The lowest proven commits record that came before its turn, and the offset of the first such one.
	later       *commitsRecord
	laterOffset int64
	yield       func(Record, error) bool
}

// A hole is a reported gap of a partition. It holds only for the commits records below `commitsEnd`.
type hole struct {
	lastLacking uint64
	commitsEnd  int64
}

var errStopped = errors.New("the caller has left the loop")

func (h *Home) newFollower(topic string) (*follower, error) {
	opened, err := openGenesis(h.Genesis, h.Chain)
	if err != nil {
		return nil, err
	}
	for index, listed := range opened.Topics {
		if listed.Name != topic || topic == commitsPartition.topic || topic == epochsPartition.topic {
			continue
		}
		f := &follower{
			chain: h.Chain, topic: topic, index: index, patience: cmp.Or(h.Patience, patienceDefault),
			known: newEpochs(&opened.head, h.Chain, nil),
			cursor: cursor{
				label: fmt.Sprintf("%x:%s:", h.Chain[:4], topic), decision: h.Chain,
				seqs: make([]uint64, listed.Partitions), offsets: make([]int64, listed.Partitions),
			},
		}
		f.nodes = h.newNodes(f.known)
		f.kafka, err = newPartitions(h.Kafka)
		return f, err
	}
	return nil, fmt.Errorf("%s is not a topic of the chain's records, such as control.events.v1", topic)
}

func (f *follower) partition(number int) partition { return partition{f.topic, int32(number)} }

// startNow moves to the newest height of the first node for which `readState` succeeds.
func (f *follower) startNow(ctx context.Context, what string, readState func(*rows, *decision) error) error {
	oldest, end, err := f.kafka.bounds(ctx, commitsPartition)
	f.commitsOffset = max(oldest, end-overlap)
	for number := 0; number < len(f.offsets) && err == nil; number++ {
		oldest, end, err = f.kafka.bounds(ctx, f.partition(number))
		f.offsets[number] = max(oldest, end-overlap)
	}
	if err != nil {
		return err
	}

	return f.nodes.ask(what, func(node *rows) error {
		heads, d, err := f.newest(ctx, node)
		if err != nil {
			return err
		} else if d.Height < f.height {
			return refuse("state_proof.height", "the state is behind the follower")
		}
		if err := readState(node, d); err != nil {
			return err
		}
		f.height, f.decision, f.seqs = d.Height, d.Outbox.Previous, heads
		if d.Outbox.Count > 0 {
			f.decision = d.hash()
		}
		return nil
	})
}

// newest returns the topic's heads in a recent state of the node, and the decision of that state.
func (f *follower) newest(ctx context.Context, node *rows) ([]uint64, *decision, error) {
	var row [1][]uint64
	key := binary.BigEndian.AppendUint16([]byte("\x11*\x00"), uint16(f.index))
	d, err := node.read(ctx, "heads/"+f.topic, "", string(key), time.Now(), &row)
	return f.padded(row[0]), d, err
}

func (f *follower) padded(heads []uint64) []uint64 {
	padded := make([]uint64, len(f.seqs))
	copy(padded, heads)
	return padded
}

// follow yields the records and gaps after the follower's position, until an error or errStopped.
func (f *follower) follow(ctx context.Context, yield func(Record, error) bool) error {
	f.yield, f.holes, f.later = yield, map[int]hole{}, nil
	f.kafka.seek(commitsPartition, f.commitsOffset)
	for number, offset := range f.offsets {
		f.kafka.seek(f.partition(number), offset)
	}

	// `owed` has the heads that a node proved before the round.
	owed, err := f.padded(nil), f.askForEpochs(ctx)
	for err == nil {
		wasWaiting, before := f.later != nil, f.height
		var cause Cause
		switch cause, err = f.readCommits(ctx); {
		case err != nil:
		case cause == Expired || f.later != nil && wasWaiting && f.height == before:
			err = f.jump(ctx, cause)
		default:
			err = f.compareWithNode(ctx, owed)
		}
	}
	return err
}

// compareWithNode reports if Kafka lacks the owed records, and then updates them.
func (f *follower) compareWithNode(ctx context.Context, owed []uint64) error {
	if f.isBehind(owed) {
		cause, err := f.causeOfLoss(ctx, commitsPartition, f.commitsOffset)
		if cause != Expired {
			cause = Stalled
		}
		if err == nil {
			err = f.report(cause, "Kafka lacks the heights after %d, which a node proves", f.height)
		}
		if err != nil {
			return err
		}
	}

	err := f.nodes.ask("a recent state", func(node *rows) error {
		heads, _, err := f.newest(ctx, node)
		if err == nil {
			copy(owed, heads)
		}
		return err
	})
	if err != nil && ctx.Err() == nil {
		return f.report(Unreachable, "%v", err)
	}
	return ctx.Err()
}

func (f *follower) isBehind(heads []uint64) bool {
	for number, head := range heads {
		if f.seqs[number] < head {
			return true
		}
	}
	return false
}

func (f *follower) report(cause Cause, format string, arguments ...any) error {
	if !f.yield(Record{}, &Gap{f.position(), cause, fmt.Sprintf(format, arguments...)}) {
		return errStopped
	}
	return nil
}

// readCommits yields the records of the commits records that arrive within the patience. It returns why the next
// commits record would be lacking.
func (f *follower) readCommits(ctx context.Context) (Cause, error) {
	for entry, err := range f.kafka.scan(ctx, commitsPartition, f.patience) {
		var commit *commitsRecord
		if err == nil {
			commit, err = f.provenCommit(ctx, entry)
		}
		if commit != nil {
			f.kafka.confirm(commitsPartition, entry)
		}
		switch {
		case err != nil || commit == nil:
		case commit.Decision.Outbox.Previous == f.decision:
			err = f.readHeight(ctx, commit, entry.offset)
		default:
			if f.later == nil {
				f.laterOffset = entry.offset
			}
			f.later = commit
			if cause, err := f.causeOfLoss(ctx, commitsPartition, f.commitsOffset); cause == Expired || err != nil {
				return cause, err
			}
		}
		if err != nil {
			return "", err
		}
	}
	return Missing, nil
}

func (f *follower) readHeight(ctx context.Context, commit *commitsRecord, offset int64) error {
	f.commitsOffset = offset
	for number, head := range f.padded(commit.headsOf(f.index)) {
		for f.seqs[number] < head {
			if err := f.nextRecord(ctx, number, head, &commit.Decision); err != nil {
				return err
			}
		}
	}

	f.height, f.decision, f.commitsOffset = commit.Decision.Height, commit.Decision.hash(), offset+1
	if f.later != nil && f.later.Decision.Outbox.Previous == f.decision {
		f.kafka.seek(commitsPartition, f.laterOffset)
		f.later = nil
	}
	return nil
}

// provenCommit returns nil for a commits record that is invalid or old. From `later` on, no signature is worth a check.
func (f *follower) provenCommit(ctx context.Context, read entry) (*commitsRecord, error) {
	commit, proof, refusal := decodeCommitValue(read.value)
	if refusal != nil {
		return nil, nil
	}
	d := &commit.Decision
	if d.Height <= f.height || f.later != nil && d.Height >= f.later.Decision.Height || proof.checkHistory(d, f.chain) != nil {
		return nil, nil
	}

	// An epoch counts as unknown only by answers that the nodes gave after `due`.
	refusal = f.known.prove(d, proof)
	if due := read.fetched.Add(epochWait); CodeOf(refusal) == "receipt.epoch_unknown" && f.epochsAsked.Before(due) {
		time.Sleep(time.Until(due))
		if err := f.askForEpochs(ctx); err != nil {
			return nil, err
		}
		refusal = f.known.prove(d, proof)
	}
	if refusal != nil {
		return nil, nil
	}
	return commit, nil
}

// askForEpochs asks every node, because one node could hide that keys are retired.
func (f *follower) askForEpochs(ctx context.Context) error {
	f.epochsAsked = time.Now()
	var failures []error
	for _, node := range f.nodes {
		failures = append(failures, node.fetchEpochs(ctx))
	}
	if !slices.Contains(failures, nil) {
		return fmt.Errorf("no node proves the validators: %w", cmp.Or(errors.Join(failures...), errNoNode))
	}
	return nil
}

// A search looks for the next record of a partition.
type search struct {
	number   int
	decision *decision
	// The lowest later number, and the offset of the first later record. Both may be forged, which only costs a search.
	lowest      uint64
	laterOffset int64
}

// nextRecord yields the next record of a partition, or skips the missing records up to `head`. A new hole gives a gap.
func (f *follower) nextRecord(ctx context.Context, number int, head uint64, d *decision) error {
	wanted := f.seqs[number] + 1
	if known := f.holes[number]; wanted <= known.lastLacking && f.commitsOffset < known.commitsEnd {
		f.seqs[number] = min(known.lastLacking, head)
		return nil
	}
	s := &search{number: number, decision: d, lowest: math.MaxUint64}
	if isFound, err := f.search(ctx, s, usualWait); isFound || err != nil {
		return err
	}

	cause, causeErr := f.causeOfLoss(ctx, f.partition(number), f.offsets[number])
	_, commitsEnd, endErr := f.kafka.bounds(ctx, commitsPartition)
	if err := cmp.Or(causeErr, endErr); err != nil {
		return err
	}
	wait := f.patience
	// Kafka may have deleted only repeats, and the record of a recent decision may still come.
	if cause == Expired && time.Since(d.time()) > f.patience {
		wait = 0
	}
	if isFound, err := f.search(ctx, s, wait); isFound || err != nil {
		return err
	}

	if s.lowest != math.MaxUint64 {
		f.offsets[number] = s.laterOffset
		f.kafka.seek(f.partition(number), s.laterOffset)
	}
	f.holes[number], f.seqs[number] = hole{s.lowest - 1, commitsEnd}, min(s.lowest-1, head)
	return f.report(cause, "Kafka lacks records of %s/%d from number %d, height %d", f.topic, number, wanted, d.Height)
}

// search yields the wanted record, if it is written within `wait` from now.
func (f *follower) search(ctx context.Context, s *search, wait time.Duration) (isFound bool, err error) {
	at, wanted := f.partition(s.number), f.seqs[s.number]+1
	for entry, err := range f.kafka.scan(ctx, at, wait) {
		if err != nil {
			return false, err
		}
		switch record, refusal := readRecord(at, entry.value); {
		case refusal != nil:
		case record.Leaf.Seq == wanted && record.checkAgainst(s.decision) == nil:
			f.kafka.confirm(at, entry)
			f.seqs[s.number], f.offsets[s.number] = wanted, entry.offset+1
			if !f.yield(Record{*record.Leaf, f.position(), record.Height}, nil) {
				return true, errStopped
			}
			return true, nil
		case record.Leaf.Seq > wanted:
			if s.lowest == math.MaxUint64 {
				s.laterOffset = entry.offset
			}
			s.lowest = min(s.lowest, record.Leaf.Seq)
		}
	}
	return false, nil
}

// jump continues at `later`, whose predecessor is lacking. Only records without a proof give a gap.
func (f *follower) jump(ctx context.Context, cause Cause) error {
	d, before, first := &f.later.Decision, slices.Clone(f.seqs), f.height+1
	for number, head := range f.padded(f.later.headsOf(f.index)) {
		if f.seqs[number] < head {
			if err := f.skipBelow(ctx, number, head, d.Height); err != nil {
				return err
			}
		}
	}

	f.height, f.decision, f.commitsOffset, f.later = d.Height-1, d.Outbox.Previous, f.laterOffset, nil
	f.kafka.seek(commitsPartition, f.commitsOffset)
	if slices.Equal(f.seqs, before) {
		return nil
	}
	return f.report(cause, "Kafka lacks the proofs of the heights %d to %d", first, f.height)
}

// skipBelow skips the records of a partition below a height. A forged record can only widen the reported gap.
func (f *follower) skipBelow(ctx context.Context, number int, head, height uint64) error {
	at := f.partition(number)
	for entry, err := range f.kafka.scan(ctx, at, usualWait) {
		if err != nil {
			return err
		}
		if record, refusal := readRecord(at, entry.value); refusal == nil && record.Height >= height && record.Leaf.Seq > f.seqs[number] {
			f.seqs[number], f.offsets[number] = min(head, record.Leaf.Seq-1), entry.offset
			f.kafka.seek(at, entry.offset)
			return nil
		}
	}
	f.seqs[number] = head
	return nil
}

// causeOfLoss says why a record is lacking whose search began at this offset.
func (f *follower) causeOfLoss(ctx context.Context, at partition, offset int64) (Cause, error) {
	oldest, _, err := f.kafka.bounds(ctx, at)
	if oldest > offset {
		return Expired, err
	}
	return Missing, err
}
