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
	// A partition is paused while this many of its records or bytes wait for their turn.
	queuedMax, queuedBytesMax = 4096, 4 << 20
)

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
}

func (q *queue) firstUnread() int64 {
	if len(q.entries) > 0 {
		return q.entries[0].offset
	}
	return q.reached
}

// partitions reads several partitions, each at its own pace, and verifies nothing.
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
	if _, isKnown := p.queues[at]; isKnown {
		p.resume(at)
		p.client.RemoveConsumePartitions(at.asMap())
	} else {
		p.queues[at] = new(queue)
	}
	*p.queues[at] = queue{reached: offset}
	p.client.AddConsumePartitions(map[string]map[int32]kgo.Offset{at.topic: {at.number: kgo.NewOffset().At(offset)}})
}

// scan yields the unread records, and ends after all that are written within `wait` from now, or after an error.
func (p *partitions) scan(ctx context.Context, at partition, wait time.Duration) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		q, due, end := p.queues[at], time.Now().Add(wait), int64(-1)
		position, moved := q.firstUnread(), due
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

func (p *partitions) fetch(ctx context.Context) error {
	limited, cancel := context.WithTimeout(ctx, pollWait)
	defer cancel()
	fetches := p.client.PollRecords(limited, queuedMax)
	for record := range fetches.RecordsAll() {
		at := partition{record.Topic, record.Partition}
		q := p.queues[at]
		if q.reached = record.Offset + 1; !record.Attrs.IsControl() {
			q.entries, q.size = append(q.entries, entry{record.Offset, record.Value, time.Now()}), q.size+len(record.Value)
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
		return 0, errors.New("the broker's answer lacks the partition")
	}
	answer := response.Topics[0].Partitions[0]
	return answer.Offset, kerr.ErrorForCode(answer.ErrorCode)
}
