package cybermesh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// A reader that waits for records looks at the clock this often.
	pollWait = 100 * time.Millisecond
	// The timeout of a request to the broker.
	brokerWait = 30 * time.Second
	// A partition that stands still before its end for this long is checked for an unreadable record.
	stillWait = time.Second
	// A partition is paused while this many of its records or bytes wait for their turn.
	queuedMax, queuedBytesMax = 4096, 4 << 20
)

var errNoPartition = errors.New("the broker's answer lacks the partition")

// An entry is a Kafka record, with the time at which it arrived.
type entry struct {
	offset  int64
	value   []byte
	fetched time.Time
}

type queue struct {
	// The offset after the last fetched record.
	reached  int64
	entries  []entry
	size     int
	isPaused bool
	// The offset of the last jump, unless a confirmed record has followed it.
	jumpedAt *int64
}

func (q *queue) firstUnread() int64 {
	if len(q.entries) > 0 {
		return q.entries[0].offset
	}
	return q.reached
}

// partitions reads several partitions, each at its own pace, and verifies nothing.
//
// Apache Kafka stores a batch as it came, so any writer can give a record a false offset, or bytes that the client cannot
// parse. The reader therefore advances by one offset at a time, and only after the broker has answered for that offset.
//
// The client hides the limits of batches, so the rest of a forged batch could take the offsets of the records after it.
// After a jump, the reader therefore fetches each offset on its own, until the caller confirms a record. That takes a part
// of a second for each offset. A batch can still hide records if it holds a confirmed record, or if a seek leads into it.
type partitions struct {
	client *kgo.Client
	queues map[partition]*queue
	// A scan fails if the broker serves none of the records that it has announced for this long.
	stallWait time.Duration
}

func newPartitions(options []kgo.Opt) (*partitions, error) {
	// Only proofs count, so an open transaction need not delay the reader.
	own := []kgo.Opt{
		kgo.FetchIsolationLevel(kgo.ReadUncommitted()), kgo.KeepControlRecords(),
		kgo.FetchMaxWait(pollWait), kgo.FetchMaxBytes(queuedBytesMax), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
	}
	client, err := kgo.NewClient(slices.Concat(options, own)...)
	return &partitions{client, map[partition]*queue{}, brokerWait}, err
}

func (p partition) asMap() map[string][]int32 { return map[string][]int32{p.topic: {p.number}} }

// seek continues at this offset, or at the oldest kept one if the partition lacks it.
func (p *partitions) seek(at partition, offset int64) {
	p.fetchFrom(at, offset)
	*p.queues[at] = queue{reached: offset}
}

// fetchFrom makes the client drop what it has fetched ahead, and continue at this offset.
func (p *partitions) fetchFrom(at partition, offset int64) {
	if _, isKnown := p.queues[at]; isKnown {
		p.resume(at)
		p.client.RemoveConsumePartitions(at.asMap())
	} else {
		p.queues[at] = new(queue)
	}
	p.queues[at].reached = offset
	p.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{at.topic: {at.number: kgo.NewOffset().At(offset)}})
}

// scan yields the unread records, and ends after all that are written within `wait` from now, or after an error.
func (p *partitions) scan(ctx context.Context, at partition, wait time.Duration) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		q, due, end := p.queues[at], time.Now().Add(wait), int64(-1)
		position, moved, checked := q.firstUnread(), due, due
		for end < 0 || q.firstUnread() < end {
			if q.firstUnread() != position {
				position, moved = q.firstUnread(), time.Now()
			}
			err := ctx.Err()
			switch {
			case err != nil:
			case end >= 0 && len(q.entries) == 0 && time.Since(moved) > p.stallWait:
				err = fmt.Errorf("the broker does not serve %s/%d from offset %d", at.topic, at.number, position)
			case end < 0 && !time.Now().Before(due):
				var oldest int64
				oldest, end, err = p.bounds(ctx, at)
				q.reached, moved = max(q.reached, oldest), time.Now()
			case end >= 0 && len(q.entries) == 0 && min(time.Since(moved), time.Since(checked)) > stillWait:
				for err == nil && q.reached < end && p.isUnreadable(ctx, at) {
					err = p.skip(ctx, at)
				}
				checked = time.Now()
			case len(q.entries) == 0:
				p.resume(at)
				err = p.fetch(ctx)
			default:
				first := q.entries[0]
				q.entries, q.size = q.entries[1:], q.size-len(first.value)
				if !yield(first, nil) {
					return
				}
			}
			if err != nil {
				yield(entry{}, err)
				return
			}
		}
	}
}

// confirm takes note that a record is proven and new, so a forged batch before it has ended.
func (p *partitions) confirm(at partition, proven entry) {
	if q := p.queues[at]; q.jumpedAt != nil && proven.offset >= *q.jumpedAt {
		q.jumpedAt = nil
	}
}

func (p *partitions) fetch(ctx context.Context) error {
	limited, cancel := context.WithTimeout(ctx, pollWait)
	defer cancel()
	fetches := p.client.PollRecords(limited, queuedMax)
	isRestarted := map[partition]bool{}
	for record := range fetches.RecordsAll() {
		at := partition{record.Topic, record.Partition}
		q := p.queues[at]
		if isRestarted[at] {
			continue
		}
		if record.Offset > q.reached {
			// The client believes the claimed offset, and would jump over the records before it. If the gap is true, this
			// record comes again in its turn.
			if err := p.skip(ctx, at); err != nil {
				return err
			}
			isRestarted[at] = true
			continue
		}

		if q.reached = record.Offset + 1; !record.Attrs.IsControl() {
			// The value lies in the buffer of its fetch, and would keep all keys and headers alive.
			value := slices.Clone(record.Value)
			q.entries, q.size = append(q.entries, entry{record.Offset, value, time.Now()}), q.size+len(value)
		}
		if q.jumpedAt != nil {
			p.fetchFrom(at, q.reached)
			isRestarted[at] = true
		}
		if !q.isPaused && (len(q.entries) >= queuedMax || q.size >= queuedBytesMax) {
			p.client.PauseFetchPartitions(at.asMap())
			q.isPaused = true
		}
	}
	// The client continues after a loss of data, and the numbers of the records reveal what is missing.
	if err := fetches.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		if _, isLoss := errors.AsType[*kgo.ErrDataLoss](err); !isLoss {
			return fmt.Errorf("cannot read from Kafka: %w", err)
		}
	}
	return nil
}

// skip continues after an offset that has no usable record, or after all that Kafka has deleted.
func (p *partitions) skip(ctx context.Context, at partition) error {
	oldest, _, err := p.bounds(ctx, at)
	if err != nil {
		return err
	}
	q := p.queues[at]
	if q.reached >= oldest {
		q.jumpedAt = new(q.reached)
	}
	p.fetchFrom(at, max(q.reached+1, oldest))
	return nil
}

// isUnreadable reports whether the broker sends data for the next offset, in which the client finds no record. A failed
// request proves nothing, so an outage skips no record.
func (p *partitions) isUnreadable(ctx context.Context, at partition) bool {
	offset := p.queues[at].reached
	batch, err := p.fetchBatch(ctx, at, offset)
	if err != nil || len(batch.RecordBatches) == 0 {
		return false
	}
	options := kgo.ProcessFetchPartitionOpts{Offset: offset, KeepControlRecords: true}
	parsed, _ := kgo.ProcessFetchPartition(options, batch, kgo.DefaultDecompressor(), nil)
	return parsed.Err == nil && len(parsed.Records) == 0
}

// fetchBatch asks the partition's leader for the batch that contains an offset.
func (p *partitions) fetchBatch(ctx context.Context, at partition, offset int64) (*kmsg.FetchResponseTopicPartition, error) {
	ctx, cancel := context.WithTimeout(ctx, brokerWait)
	defer cancel()
	lookup := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &at.topic}}}
	metadata, err := lookup.RequestWith(ctx, p.client)
	if err != nil {
		return nil, err
	} else if len(metadata.Topics) != 1 {
		return nil, errNoPartition
	}
	leader, _, err := p.client.PartitionLeader(at.topic, at.number)
	if err != nil {
		return nil, err
	}

	// A broker sends the first batch whole, whatever the limit is.
	asked := kmsg.NewFetchRequestTopicPartition()
	asked.Partition, asked.FetchOffset, asked.PartitionMaxBytes = at.number, offset, 1
	request := kmsg.NewPtrFetchRequest()
	request.Topics = []kmsg.FetchRequestTopic{{
		Topic: at.topic, TopicID: metadata.Topics[0].TopicID, Partitions: []kmsg.FetchRequestTopicPartition{asked},
	}}
	response, err := request.RequestWith(ctx, p.client.Broker(int(leader)))
	if err != nil {
		return nil, err
	} else if len(response.Topics) != 1 || len(response.Topics[0].Partitions) != 1 {
		return nil, errNoPartition
	}
	return &response.Topics[0].Partitions[0], nil
}

func (p *partitions) resume(at partition) {
	if q := p.queues[at]; q.isPaused {
		p.client.ResumeFetchPartitions(at.asMap())
		q.isPaused = false
	}
}

// bounds returns the oldest kept offset and the end. The call retries, because the partition's leader may change.
func (p *partitions) bounds(ctx context.Context, at partition) (oldest, end int64, err error) {
	const oldestTime, newestTime = -2, -1
	ctx, cancel := context.WithTimeout(ctx, brokerWait)
	defer cancel()
	for {
		oldest, oldestErr := p.listOffset(ctx, at, oldestTime)
		end, endErr := p.listOffset(ctx, at, newestTime)
		if err = cmp.Or(oldestErr, endErr); err == nil {
			return oldest, max(end, 0), nil
		}
		select {
		case <-ctx.Done():
			return 0, 0, fmt.Errorf("cannot find the end of %s: %w", at.topic, err)
		case <-time.After(2 * pollWait):
		}
	}
}

func (p *partitions) listOffset(ctx context.Context, at partition, timestamp int64) (int64, error) {
	asked := kmsg.NewListOffsetsRequestTopicPartition()
	asked.Partition, asked.Timestamp = at.number, timestamp
	request := kmsg.NewPtrListOffsetsRequest()
	request.Topics = []kmsg.ListOffsetsRequestTopic{{Topic: at.topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{asked}}}
	response, err := request.RequestWith(ctx, p.client)
	if err != nil {
		return 0, err
	}
	if len(response.Topics) != 1 || len(response.Topics[0].Partitions) != 1 {
		return 0, errNoPartition
	}
	answer := response.Topics[0].Partitions[0]
	return answer.Offset, kerr.ErrorForCode(answer.ErrorCode)
}
