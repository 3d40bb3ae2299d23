package cybermesh

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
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
	known          *epochs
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
		return Event{}, refuse("reader.no_key", "the reader %s has no key for now; see `cybermesh reader list`", r.Name)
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
	ctx, cancel := context.WithTimeout(ctx, nodeWait)
	defer cancel()
	if err := r.fetchEpochs(ctx); err != nil {
		return err
	}
	var answer struct {
		Proof struct {
			Rows     [1][]byte
			Decision jsonProof
		}
	}
	body, err := r.get(ctx, "/v1/state/reader/"+url.PathEscape(r.Name)+"?proof=true&tenant="+url.QueryEscape(r.Tenant))
	if err := cmp.Or(err, json.Unmarshal(body, &answer)); err != nil {
		return err
	}
	d, err := answer.Proof.Decision.prove(r.Chain, r.known)
	if err != nil {
		return err
	}
	var row readerRow
	proof, err := verifyState(answer.Proof.Rows[0], d)
	if err == nil && proof.Value != nil {
		err = decodeCBOR(*proof.Value, 48<<10, &row)
	}
	switch decided := time.UnixMicro(int64(d.TimeUs)); {
	case err != nil:
		return err
	case string(proof.Key) != "\x2b"+r.Tenant+"\x00"+r.Name:
		return refuse("state_proof.form", "the node proves another row")
	case now.Sub(decided) > readerAgeMax || row.Revision < r.row.Revision:
		return refuse("state_proof.height", "the state is old; check the node, and this machine's clock")
	case decided.After(r.decided):
		r.decided = decided
	}
	r.row = row
	return nil
}

func (r *Reader) fetchEpochs(ctx context.Context) error {
	if r.known == nil {
		body, err := r.get(ctx, "/v1/genesis")
		opened, invalid := openGenesis(body, r.Chain)
		if err := cmp.Or(err, invalid); err != nil {
			return err
		}
		r.known = newEpochs(opened, r.Chain, nil)
	}
	for {
		var page struct {
			Changes [][]byte `json:"epoch_changes"`
		}
		body, err := r.get(ctx, fmt.Sprint("/v1/epoch-changes?from_epoch=", r.known.newest().epoch))
		if err := cmp.Or(err, json.Unmarshal(body, &page)); err != nil || len(page.Changes) == 0 {
			return err
		}
		for _, encoded := range page.Changes {
			change, err := decodeEpochChange(encoded)
			if err == nil {
				err = r.known.extend(change)
			}
			if err != nil {
				return err
			}
		}
	}
}

func (r *Reader) get(ctx context.Context, path string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, "GET", r.Nodes[r.node]+path, nil)
	if err != nil {
		return nil, err
	}
	if host := request.URL.Hostname(); r.Token != "" {
		if request.URL.Scheme != "https" && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return nil, fmt.Errorf("a token for %s needs https", host)
		}
		request.Header.Set("Authorization", "Bearer "+r.Token)
	}
	client := *cmp.Or(r.HTTP, http.DefaultClient)
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	answer, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s answers %s", request.URL, answer.Status)
	}
	return io.ReadAll(io.LimitReader(answer.Body, genesisBytesMax))
}

// A jsonProof is the proof of a decision in an answer of the HTTP API.
type jsonProof struct {
	Decision, Certificate, Newer []byte
	Path                         [][]byte
}

// prove returns the decision, unless its proof is invalid or rests on retired keys.
func (j jsonProof) prove(chain Hash, known *epochs) (*decision, error) {
	d, encoded := new(decision), union{Tag: 1, Content: j.Certificate}
	if j.Newer != nil {
		// The byte 0x83 begins an array of three.
		encoded = union{Tag: 2, Content: slices.Concat([]byte{0x83}, j.Newer, j.Certificate, canonical(j.Path))}
	}
	invalid := decodeCBOR(j.Decision, decisionProofBytesMax, d)
	proof, err := decodeDecisionProof(encoded, d)
	if err := cmp.Or(invalid, err, proof.checkHistory(d, chain)); err != nil {
		return nil, err
	}
	if err := known.prove(d, proof); err != nil {
		return nil, err
	}
	if known.hasEnded(proof.Top.Epoch) && !proof.Top.endsEpoch() {
		return nil, refuse("receipt.epoch_ended", "the certificate rests on retired keys")
	}
	return d, nil
}
