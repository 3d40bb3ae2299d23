package cybermesh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// A lying bridge can write a record just before its proof, so a record waits this long for one.
	proofWait = time.Second
	// A follower that waits for one source looks at the others this often.
	pollWait = 50 * time.Millisecond
	// The number of outboxes, of 104 bytes each, that a follower keeps before it drops the needless ones.
	outboxesMin = 4096
)

// FollowerConfig configures a [Follower].
type FollowerConfig struct {
	// Kafka holds the brokers and any credentials.
	Kafka []kgo.Opt
	// Genesis is the file genesis.cbor of any node, and Chain is its trusted hash.
	Genesis []byte
	Chain   Hash
	Topics  []string
	// After holds the last number that the caller has of each partition. Other partitions begin at number 1.
	After map[Partition]uint64
}

// Record is the result for one Kafka record.
type Record struct {
	Status    Status
	Partition Partition
	Offset    int64
	// Height and Leaf are proven. A refused record has neither, and Refusal says why.
	Height  uint64
	Leaf    *Leaf
	Refusal error
}

// Follower reads topics of `control.*` from their beginning, and proves each record. It is not safe for concurrent use.
type Follower struct {
	verifier                 *verifier
	epochs, commits, records *source
	outboxesMax              int
}

// Follow starts a follower, and reads the existing epoch changes.
func Follow(ctx context.Context, config FollowerConfig) (*Follower, error) {
	checker, err := newVerifier(config.Genesis, config.Chain, config.Topics)
	if err != nil {
		return nil, err
	}
	f := &Follower{verifier: checker, outboxesMax: outboxesMin}
	for partition, seq := range config.After {
		f.SkipTo(partition, seq)
	}
	var errs [3]error
	f.epochs, errs[0] = newSource(config.Kafka, epochsPartition.Topic)
	f.commits, errs[1] = newSource(config.Kafka, commitsPartition.Topic)
	f.records, errs[2] = newSource(config.Kafka, config.Topics...)
	if err = errors.Join(errs[:]...); err == nil {
		err = f.readEpochChanges(ctx, time.Now())
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// Next waits for the next record, and leaves out repeats. After an error the caller may call Next again.
func (f *Follower) Next(ctx context.Context) (Record, error) {
	for {
		read, err := f.records.peek(ctx, pollWait)
		if read == nil {
			if err == nil {
				err = f.commits.readArrived(ctx, f.readCommits)
			}
			if err != nil {
				return Record{}, err
			}
			continue
		}
		record := Record{Partition: Partition{read.Topic, read.Partition}, Offset: read.Offset}
		var proven *controlRecord
		err = f.commits.await(ctx, f.records.fetched, f.readCommits, func() error {
			record.Status, proven, record.Refusal = f.verifier.judgeRecord(record.Partition, read.Value)
			return record.Refusal
		})
		if err != nil {
			return Record{}, err
		}
		f.records.pop()
		if proven != nil {
			record.Height, record.Leaf = proven.Height, proven.Leaf
		}
		if record.Status != repeated {
			return record, nil
		}
	}
}

// SkipTo resumes a partition after a number, once the caller has filled a gap from a node or has given it up.
func (f *Follower) SkipTo(partition Partition, seq uint64) {
	if at, ok := f.verifier.positions[partition]; ok {
		f.verifier.positions[partition] = position{max(seq, at.seq), at.height}
	}
}

// Behind returns the newest announced number of each partition that has not reached it. A partition that stays behind
// lacks records.
func (f *Follower) Behind() map[Partition]uint64 {
	behind := map[Partition]uint64{}
	for partition, at := range f.verifier.positions {
		if head := f.verifier.heads[partition]; at.seq < head {
			behind[partition] = head
		}
	}
	return behind
}

// Close closes the Kafka clients.
func (f *Follower) Close() {
	for _, source := range []*source{f.epochs, f.commits, f.records} {
		if source != nil {
			source.client.Close()
		}
	}
}

// readEpochChanges reads all epoch changes that were written before `due`.
func (f *Follower) readEpochChanges(ctx context.Context, due time.Time) (err error) {
	for isRead := false; err == nil && !isRead; {
		isRead, err = f.epochs.advance(ctx, due, f.readEpochChange)
	}
	return err
}

// An invalid epoch change or commits record proves nothing, so the follower drops it without a report.
func (f *Follower) readEpochChange(_ context.Context, value []byte) error {
	_, _ = f.verifier.judgeEpochChange(value)
	return nil
}

func (f *Follower) readCommits(ctx context.Context, value []byte) error {
	// Epoch changes come first, because each may retire keys.
	if err := f.epochs.readArrived(ctx, f.readEpochChange); err != nil {
		return err
	}
	if len(f.verifier.outboxes) > f.outboxesMax {
		f.verifier.forgetOutboxes()
		f.outboxesMax = max(outboxesMin, 2*len(f.verifier.outboxes))
	}
	return f.epochs.await(ctx, f.commits.fetched, f.readEpochChange, func() error {
		_, refusal := f.verifier.judgeCommits(value)
		return refusal
	})
}

// A source queues the records of one fetch. It also reads open and aborted transactions, because only proofs count.
type source struct {
	client  *kgo.Client
	topics  []string
	queue   []*kgo.Record
	fetched time.Time
	// These fields serve the proofs, whose topics have one partition. `end` is the end of the log at the time `listed`.
	position, end int64
	listed        time.Time
}

type reader func(ctx context.Context, value []byte) error

func newSource(options []kgo.Opt, topics ...string) (*source, error) {
	own := []kgo.Opt{kgo.ConsumeTopics(topics...), kgo.FetchIsolationLevel(kgo.ReadUncommitted()), kgo.KeepControlRecords()}
	client, err := kgo.NewClient(slices.Concat(options, own)...)
	if err != nil {
		return nil, err
	}
	return &source{client: client, topics: topics}, nil
}

// peek returns the first queued record, or nil if none arrives within `wait`.
func (s *source) peek(ctx context.Context, wait time.Duration) (*kgo.Record, error) {
	if len(s.queue) == 0 {
		// Without a context the client returns at once.
		var limited context.Context
		if wait > 0 {
			var cancel context.CancelFunc
			limited, cancel = context.WithTimeout(ctx, wait)
			defer cancel()
		}
		fetches := s.client.PollFetches(limited)
		s.queue, s.fetched = fetches.Records(), time.Now()
		if err := fetches.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return nil, fmt.Errorf("cannot read from Kafka: %w", err)
		}
	}
	for len(s.queue) > 0 && s.queue[0].Attrs.IsControl() {
		s.pop()
	}
	if len(s.queue) == 0 || ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return s.queue[0], nil
}

func (s *source) pop() { s.position, s.queue = s.queue[0].Offset+1, s.queue[1:] }

// readOne passes a record to `read`, if one arrives within `wait`.
func (s *source) readOne(ctx context.Context, wait time.Duration, read reader) error {
	record, err := s.peek(ctx, wait)
	if record == nil {
		return err
	}
	if err := read(ctx, record.Value); err != nil {
		return err
	}
	s.pop()
	return nil
}

// readArrived reads the records of at most one fetch, without waiting.
func (s *source) readArrived(ctx context.Context, read reader) error {
	for {
		if err := s.readOne(ctx, 0, read); err != nil || len(s.queue) == 0 {
			return err
		}
	}
}

// await reads proofs while `judge` lacks one for a record that was fetched at the given time, and one may still come.
func (s *source) await(ctx context.Context, fetched time.Time, read reader, judge func() error) error {
	for judge() == errUnproven {
		if isRead, err := s.advance(ctx, fetched.Add(proofWait), read); isRead || err != nil {
			return err
		}
	}
	return nil
}

// advance returns true if the source has read all records that were written before `due`. Otherwise it tries to read one.
func (s *source) advance(ctx context.Context, due time.Time, read reader) (bool, error) {
	if now := time.Now(); s.listed.Before(due) && !now.Before(due) {
		const oldest, newest = -2, -1
		start, startErr := s.listOffset(ctx, oldest)
		end, endErr := s.listOffset(ctx, newest)
		if err := cmp.Or(startErr, endErr); err != nil {
			return false, fmt.Errorf("cannot find the end of %s: %w", s.topics[0], err)
		}
		s.position, s.end, s.listed = max(s.position, start), end, now
	}
	if !s.listed.Before(due) && s.position >= s.end {
		return true, nil
	}
	return false, s.readOne(ctx, pollWait, read)
}

func (s *source) listOffset(ctx context.Context, timestamp int64) (int64, error) {
	partition := kmsg.NewListOffsetsRequestTopicPartition()
	partition.Timestamp = timestamp
	request := kmsg.NewPtrListOffsetsRequest()
	request.Topics = []kmsg.ListOffsetsRequestTopic{
		{Topic: s.topics[0], Partitions: []kmsg.ListOffsetsRequestTopicPartition{partition}},
	}
	response, err := request.RequestWith(ctx, s.client)
	if err != nil {
		return 0, err
	}
	if len(response.Topics) != 1 || len(response.Topics[0].Partitions) != 1 {
		return 0, errors.New("the broker's answer lacks the partition")
	}
	answer := response.Topics[0].Partitions[0]
	return answer.Offset, kerr.ErrorForCode(answer.ErrorCode)
}
