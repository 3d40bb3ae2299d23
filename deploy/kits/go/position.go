package cybermesh

import (
	"fmt"
	"strconv"
	"strings"
)

// Position is a place in one topic, as text that you can store. The Python kit has the same format.
type Position string

const (
	// Now is the newest height of a node.
	Now Position = "now"
	// Oldest is the beginning of the chain.
	Oldest Position = "oldest"
)

// Cause says why a follower cannot give all records, or why it gives a [RuleUpdate].
type Cause string

const (
	// Expired means that Kafka has deleted records or their proofs. The follower continues after them.
	Expired Cause = "expired"
	// Missing means that Kafka lacks records or their proofs, but has older ones. The follower continues after them.
	Missing Cause = "missing"
	// Stalled means that a node proves records that have not reached Kafka; check the bridges. The follower waits for them.
	Stalled Cause = "stalled"
	// Unreachable means that no node proves a recent state, so Kafka could withhold the newest records.
	Unreachable Cause = "unreachable"
	// Start is the cause of the first list of rules, and Change that of each later change.
	Start, Change Cause = "start", "change"
)

// Gap is the only error after which a follower continues.
type Gap struct {
	Position Position
	Cause    Cause
	Note     string
}

func (g *Gap) Error() string { return string(g.Cause) + ": " + g.Note }

// A cursor is a decoded position. The height and the decision are those of the last height whose records are all done.
type cursor struct {
	// The label names the chain and the topic.
	label    string
	height   uint64
	decision Hash
	// Each partition has its last number, and the offset at which the search for its next record begins.
	seqs          []uint64
	offsets       []int64
	commitsOffset int64
}

func (c *cursor) position() Position {
	text := fmt.Appendf(nil, "%s%s:%d", c.label, c.decision, c.height)
	for _, seq := range c.seqs {
		text = fmt.Appendf(text, ",%d", seq)
	}
	text = fmt.Appendf(text, ",%d", c.commitsOffset)
	for _, offset := range c.offsets {
		text = fmt.Appendf(text, ",%d", offset)
	}
	return Position(text)
}

func (c *cursor) resume(position Position) (err error) {
	rest, isOwn := strings.CutPrefix(strings.TrimSpace(string(position)), c.label)
	hash, list, _ := strings.Cut(rest, ":")
	c.decision, err = ParseHash(hash)
	var numbers []uint64
	for text := range strings.SplitSeq(list, ",") {
		number, err := strconv.ParseUint(text, 10, 63)
		numbers, isOwn = append(numbers, number), isOwn && err == nil
	}
	count := len(c.seqs)
	if err != nil || !isOwn || len(numbers) != 2*count+2 {
		return fmt.Errorf("the position is damaged, or belongs to another chain or topic than %s", c.label)
	}
	c.height, c.seqs, c.commitsOffset = numbers[0], numbers[1:1+count], int64(numbers[1+count])
	for number, offset := range numbers[2+count:] {
		c.offsets[number] = int64(offset)
	}
	return nil
}
