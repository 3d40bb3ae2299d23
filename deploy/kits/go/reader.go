package cybermesh

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"sync"
	"time"
)

// An idle chain decides every 10 s. A state that is older than 60 s could show a key that has been replaced.
// A node has 10 s for all its answers.
const readerRefresh, readerAgeMax, nodeWait = 10 * time.Second, time.Minute, 10 * time.Second

// A node that needs more than 2 s holds up Send, so the next refresh asks another one.
var nodeSlow = 2 * time.Second

type readerRow struct {
	_        struct{} `cbor:",toarray"`
	Name     string
	Revision uint64
	Periods  []readerPeriod
}

type readerPeriod struct {
	_               struct{} `cbor:",toarray"`
	FromMs, UntilMs uint64
	Key             []byte
}

// Reader is a reader for which producers encrypt. It is safe for concurrent use.
//
// The keys come from a proven state that is at most 60 s old, and never from an older revision than before.
type Reader struct {
	Name, Tenant string
	// Chain is the trusted genesis hash, and Nodes are addresses such as `https://node-1:7402`.
	Chain Hash
	Nodes []string
	// Token is an API key or a JWT, which goes to another machine only over https. HTTP may be nil.
	Token string
	HTTP  *http.Client

	lock           sync.Mutex
	rows           rows
	row            readerRow
	decided, asked time.Time
	node           int
	failure        error
}

// Encrypt encrypts the payload of an event whose fields are all filled in. A [Producer] with EncryptFor calls it.
func (r *Reader) Encrypt(ctx context.Context, event Event) (Event, error) {
	if event.Tenant != r.Tenant {
		return Event{}, refuse("reader.no_key", "the reader %s belongs to the tenant %s", r.Name, r.Tenant)
	} else if event.Encryption != nil || len(event.Custody) > 0 {
		return Event{}, refuse("event.field", "encryption or custody already covers the payload")
	}
	r.lock.Lock()
	defer r.lock.Unlock()
	now := time.Now()
	if r.key(event, now) == nil || now.Sub(r.decided) > readerAgeMax || now.Sub(r.asked) > readerRefresh {
		r.failure = errors.New("no node is named")
		for i := 0; i < len(r.Nodes) && r.failure != nil; i++ {
			began := time.Now()
			if r.failure = r.fetch(ctx, now); r.failure != nil || time.Since(began) > nodeSlow {
				r.node = (r.node + 1) % len(r.Nodes)
			}
		}
		r.asked = time.Now()
	}
	key := r.key(event, now)
	if now.Sub(r.decided) > readerAgeMax {
		return Event{}, refuse("reader.no_key", "no node proves recent keys of the reader %s; %v", r.Name, r.failure)
	} else if key == nil {
		return Event{}, refuse("reader.no_key", "the reader %s has no key for now; see `cybermesh key list --readers`", r.Name)
	}
	return event.encrypted(r.Name, key)
}

func (r *Reader) key(event Event, now time.Time) []byte {
	const dayMs = 86_400_000
	nowMs := uint64(now.UnixMilli())
	for _, ms := range []uint64{event.CreatedAtMs, nowMs} {
		for _, period := range r.row.Periods {
			// An attacker may choose the event's time, which must not select a destroyed key or one of the far future.
			isNear := period.FromMs <= nowMs+dayMs && nowMs < period.UntilMs+dayMs
			if isNear && period.FromMs <= ms && ms < period.UntilMs {
				return period.Key
			}
		}
	}
	return nil
}

func (r *Reader) fetch(ctx context.Context, now time.Time) error {
	r.rows = rows{r.Chain, r.Nodes[r.node], r.Token, r.HTTP, r.rows.known}
	var row readerRow
	d, err := r.rows.read(ctx, "reader/"+url.PathEscape(r.Name), r.Tenant, "\x27"+r.Tenant+"\x00"+r.Name, now, &row)
	switch {
	case err != nil:
		return err
	case row.Revision < r.row.Revision:
		return refuse("state_proof.height", "the state is old; check the node")
	case d.time().After(r.decided):
		r.decided = d.time()
	}
	r.row = row
	return nil
}
