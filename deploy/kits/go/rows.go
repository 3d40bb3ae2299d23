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
	"time"
)

// rows reads rows of a recent state from one node, and proves them from the genesis hash.
type rows struct {
	chain       Hash
	node, token string
	client      *http.Client
	known       *epochs
}

// read decodes the row `/v1/state/NAME` if it exists, and returns the decision of its state.
func (r *rows) read(ctx context.Context, name, tenant, key string, now time.Time, row any) (*decision, error) {
	ctx, cancel := context.WithTimeout(ctx, nodeWait)
	defer cancel()
	if err := r.fetchEpochs(ctx); err != nil {
		return nil, err
	}
	var answer struct {
		Proof struct {
			Rows     [1][]byte
			Decision jsonProof
		}
	}
	path := "/v1/state/" + name + "?proof=true"
	if tenant != "" {
		path += "&tenant=" + url.QueryEscape(tenant)
	}
	body, err := r.get(ctx, path)
	if err := cmp.Or(err, json.Unmarshal(body, &answer)); err != nil {
		return nil, err
	}
	d, err := answer.Proof.Decision.prove(r.chain, r.known)
	if err != nil {
		return nil, err
	}
	switch proof, err := verifyState(answer.Proof.Rows[0], d); {
	case err != nil:
		return nil, err
	case string(proof.Key) != key:
		return nil, refuse("state_proof.form", "the node proves another row")
	case now.Sub(d.time()) > readerAgeMax:
		return nil, refuse("state_proof.height", "the state is old; check the node, and this machine's clock")
	case proof.Value != nil:
		return d, decodeCBOR(*proof.Value, 48<<10, row)
	}
	return d, nil
}

// nodes take turns, so that a lying node never has the last word for long.
type nodes []*rows

var errNoNode = errors.New("endpoints.json has no node")

// ask returns once `question` has succeeded for one node.
func (n nodes) ask(what string, question func(node *rows) error) error {
	err := errNoNode
	for range n {
		node := n[0]
		n.moveToEnd(node)
		if err = question(node); err == nil {
			return nil
		}
	}
	return fmt.Errorf("no node proves %s: %w", what, err)
}

func (n nodes) moveToEnd(node *rows) {
	at := slices.Index(n, node)
	copy(n[at:], n[at+1:])
	n[len(n)-1] = node
}

func (r *rows) fetchEpochs(ctx context.Context) error {
	if r.known == nil {
		first := new(head)
		body, err := r.get(ctx, "/v1/genesis/head")
		if err := cmp.Or(err, decodeCBOR(body, genesisBytesMax, first), first.check(r.chain)); err != nil {
			return err
		}
		r.known = newEpochs(first, r.chain, nil)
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

func (r *rows) get(ctx context.Context, path string) ([]byte, error) {
	return r.getAs(ctx, path, "*/*")
}

// A statusError is a node's refusal of a request, which proves nothing.
type statusError struct {
	url    string
	status int
}

func (e *statusError) Error() string {
	return fmt.Sprintf("%s answers %d %s", e.url, e.status, http.StatusText(e.status))
}

func (r *rows) getAs(ctx context.Context, path, mediaType string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, nodeWait)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, "GET", r.node+path, nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Accept", mediaType)
	if host := request.URL.Hostname(); r.token != "" {
		if request.URL.Scheme != "https" && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return nil, fmt.Errorf("a token for %s needs https", host)
		}
		request.Header.Set("Authorization", "Bearer "+r.token)
	}
	client := *cmp.Or(r.client, http.DefaultClient)
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	answer, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return nil, &statusError{request.URL.String(), answer.StatusCode}
	}
	return io.ReadAll(io.LimitReader(answer.Body, genesisBytesMax))
}

// A jsonProof is the proof of a decision in an answer of the HTTP API.
type jsonProof struct {
	Decision, Certificate, Newer []byte
	Path                         [][]byte
}

func (j jsonProof) decode() (*decision, *decisionProof, error) {
	d, encoded := new(decision), union{Tag: 1, Content: j.Certificate}
	if len(j.Newer) > 0 {
		// The byte 0x83 begins an array of three.
		encoded = union{Tag: 2, Content: slices.Concat([]byte{0x83}, j.Newer, j.Certificate, canonical(j.Path))}
	}
	invalid := decodeCBOR(j.Decision, decisionProofBytesMax, d)
	proof, err := decodeDecisionProof(encoded, d)
	return d, proof, cmp.Or(invalid, err)
}

// prove returns the decision, unless its proof is invalid or belongs to a past epoch.
func (j jsonProof) prove(chain Hash, known *epochs) (*decision, error) {
	d, proof, err := j.decode()
	if err := cmp.Or(err, proof.checkHistory(d, chain)); err != nil {
		return nil, err
	}
	if err := known.prove(d, proof); err != nil {
		return nil, err
	}
	if known.hasEnded(proof.Top.Epoch) && !proof.Top.endsEpoch() {
		return nil, refuse("receipt.epoch_ended", "the certificate belongs to a past epoch")
	}
	return d, nil
}
