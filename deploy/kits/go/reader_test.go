package cybermesh

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// A testSet is four validators whose keys the test holds.
type testSet struct {
	epoch      uint64
	validators []validator
	keys       []ed25519.PrivateKey
	protocol   uint32
}

func newTestSet(epoch uint64) *testSet {
	set := &testSet{epoch: epoch, validators: make([]validator, 4), protocol: 1}
	for i := range set.validators {
		v := &set.validators[i]
		public, private, _ := ed25519.GenerateKey(nil)
		network, _, _ := ed25519.GenerateKey(nil)
		v.Name, v.Ed25519, v.Network = fmt.Sprint("node-", i), [32]byte(public), [32]byte(network)
		must(rand.Read(v.MLDSA65[:]))
		set.keys = append(set.keys, private)
	}
	return set
}

func (s *testSet) certify(d *decision, next *testSet) (proof certificate) {
	d.Version, d.Epoch = 1, s.epoch
	d.ProtocolVersion, d.NextProtocolVersion = s.protocol, next.protocol
	d.ValidatorSetHash, d.NextValidatorSetHash = validatorSetHash(s.validators), validatorSetHash(next.validators)
	proof.Epoch, proof.Height, proof.Decision, proof.Attestations.Signers = d.Epoch, d.Height, d.hash(), []byte{0b111}
	message := pae("attestation", canonical([]any{d.Chain, d.Epoch, d.View, d.Height, proof.Decision}))
	for _, key := range s.keys[:3] {
		proof.Attestations.Signatures = append(proof.Attestations.Signatures, ed25519.Sign(key, message))
	}
	return proof
}

// A testChain is in its second epoch. Its state has one row.
type testChain struct {
	hash             Hash
	genesis, head    []byte
	changes          [][]byte
	retired, present *testSet
	// The keys are the public keys of the shared vectors.
	keys [2][]byte
}

func newTestChain() *testChain {
	c, periods := &testChain{retired: newTestSet(0), present: newTestSet(1)}, conformance("payload").vectors("periods")
	topics := [][]any{{commitsPartition.topic, 1}, {epochsPartition.topic, 1}}
	c.genesis = canonical([]any{1, "net", nil, 0, 1, c.retired.validators, nil, nil, topics, nil, nil, nil, 1, nil})
	c.head = canonical([]any{1, 0, 1, c.retired.validators, 1, tagged("genesis-content", c.genesis)})
	c.hash, c.keys = tagged("genesis", c.head), [2][]byte{periods[0].bytes("key"), periods[1].bytes("key")}
	change := epochChange{Decision: decision{Chain: c.hash, Height: 5}, Next: c.present.validators}
	change.Certificate = c.retired.certify(&change.Decision, c.present)
	c.changes = [][]byte{canonical(change)}
	return c
}

// row returns the reader `soc` with one key that never ends.
func (c *testChain) row(revision uint64, key int) readerRow {
	return readerRow{Name: "soc", Revision: revision, Periods: []readerPeriod{{UntilMs: timeMsMax, Key: c.keys[key]}}}
}

type rowProof struct {
	Rows     [1][]byte
	Decision jsonProof
}

func (c *testChain) prove(row readerRow, age time.Duration, signers *testSet) rowProof {
	leaf := func(key string, value []byte) []byte {
		keyHash, valueHash := plainHash([]byte(key)), plainHash(value)
		return new(plainHash([]byte("JMT::LeafNode"), keyHash[:], valueHash[:]))[:]
	}
	key, value, salt := "\x27acme\x00"+row.Name, canonical(row), make([]byte, 32)
	rows := leaf(key, value)
	root := leaf("acme", leaf("\x27acme\x00", slices.Concat(rows, binary.BigEndian.AppendUint64(nil, 1), salt)))
	d := decision{Chain: c.hash, Height: 4 + 5*signers.epoch, StateRoot: Hash(root), TimeUs: uint64(time.Now().Add(-age).UnixMicro())}
	signed, none := signers.certify(&d, signers), []Hash{}
	proof := []any{1, d.Height, []byte(key), value, nil, none, []any{[]any{rows, 1, salt}, nil, none, none}}
	return rowProof{[1][]byte{canonical(proof)}, jsonProof{Decision: canonical(d), Certificate: canonical(signed)}}
}

// node starts a node, and returns its address and the function that changes its answer.
func (c *testChain) node(t *testing.T, proof rowProof) (string, func(rowProof)) {
	var lock sync.Mutex
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
		lock.Lock()
		defer lock.Unlock()
		if request.URL.Path == "/v1/genesis/head" {
			w.Write(c.head)
			return
		}
		from, _ := strconv.Atoi(request.FormValue("from_epoch"))
		json.NewEncoder(w).Encode(map[string]any{"epoch_changes": c.changes[from:], "proof": proof})
	}))
	t.Cleanup(server.Close)
	return server.URL, func(next rowProof) {
		lock.Lock()
		defer lock.Unlock()
		proof = next
	}
}

func (c *testChain) reader(nodes ...string) *Reader {
	return &Reader{Name: "soc", Tenant: "acme", Chain: c.hash, Nodes: nodes}
}

// selected returns "key 0" or "key 1" for an event of this time, or the refusal.
func (c *testChain) selected(t *testing.T, reader *Reader, ms uint64) string {
	event, err := reader.Encrypt(limited(t), Event{Tenant: "acme", CreatedAtMs: ms})
	if err != nil {
		return err.Error()
	}
	return fmt.Sprint("key ", slices.IndexFunc(c.keys[:], func(key []byte) bool { return plainHash(key) == Hash(event.Encryption.Recipient) }))
}

func expectIn(t *testing.T, found, part string) {
	if t.Helper(); !strings.Contains(found, part) {
		t.Errorf("%q lacks %q", found, part)
	}
}

func TestForgedOrStaleRowIsRefusedAndTheNextNodeServes(t *testing.T) {
	c := newTestChain()
	honest, _ := c.node(t, c.prove(c.row(1, 0), 0, c.present))
	replaced, other := c.prove(c.row(1, 0), 0, c.present), c.row(1, 1)
	replaced.Rows[0], other.Name = bytes.Replace(replaced.Rows[0], c.keys[0], c.keys[1], 1), "thief"
	newer := c.prove(c.row(1, 1), 0, c.present)
	newer.Decision.Decision[1]++
	impostors := &testSet{1, c.present.validators, newTestSet(1).keys, 1}
	for code, forged := range map[string]rowProof{
		"state_proof.root":    replaced,
		"state_proof.form":    c.prove(other, 0, c.present),
		"state_proof.height":  c.prove(c.row(1, 1), 61*time.Second, c.present),
		"signature.invalid":   c.prove(c.row(1, 1), 0, impostors),
		"receipt.epoch_ended": c.prove(c.row(1, 1), 0, c.retired),
		"wire.malformed":      {},
		"wire.version":        newer,
	} {
		liar, _ := c.node(t, forged)
		expectIn(t, c.selected(t, c.reader(liar), 1), "reader.no_key: no node proves recent keys of the reader soc; "+code)
		expectIn(t, c.selected(t, c.reader(liar, honest), 1), "key 0")
	}
	expectIn(t, c.selected(t, &Reader{Name: "soc", Tenant: "acme", Nodes: []string{honest}}, 1), "genesis.other")
	expectIn(t, c.selected(t, &Reader{Name: "soc", Tenant: "globex"}, 1), "belongs to the tenant globex")
	expectIn(t, c.selected(t, &Reader{Name: "soc", Tenant: "acme", Nodes: []string{"http://192.0.2.1"}, Token: "x"}, 1), "needs https")
}

func TestNewerDecisionProvesTheRowThroughItsHistory(t *testing.T) {
	c := newTestChain()
	proof, sibling := c.prove(c.row(1, 0), 0, c.present), plainHash()
	d := decoded[decision](proof.Decision.Decision)
	top := decision{Chain: c.hash, Height: d.Height + 1}
	top.HistoryRoot = must(rootByPath(leafHash(new(d.hash())[:]), d.Height, top.Height, []Hash{sibling, sibling}))
	proof.Decision.Certificate = canonical(c.present.certify(&top, c.present))
	proof.Decision.Newer, proof.Decision.Path = canonical(top), [][]byte{sibling[:], sibling[:]}
	node, serve := c.node(t, proof)
	expectIn(t, c.selected(t, c.reader(node), 1), "key 0")
	proof.Decision.Path = [][]byte{sibling[:], make([]byte, 32)}
	serve(proof)
	expectIn(t, c.selected(t, c.reader(node), 1), "receipt.history")
}

func TestReaderFollowsChangesButNeverGoesBack(t *testing.T) {
	c := newTestChain()
	node, serve := c.node(t, c.prove(c.row(1, 0), 0, c.present))
	reader := c.reader(node)
	after := func(elapsed time.Duration, proof rowProof) string {
		serve(proof)
		reader.asked, reader.decided = reader.asked.Add(-elapsed), reader.decided.Add(-elapsed)
		return c.selected(t, reader, 1)
	}
	expectIn(t, c.selected(t, reader, 1), "key 0")
	expectIn(t, after(11*time.Second, c.prove(c.row(2, 1), 0, c.present)), "key 1")
	expectIn(t, after(11*time.Second, c.prove(c.row(1, 0), 0, c.present)), "key 1")
	expectIn(t, after(50*time.Second, rowProof{}), "no node proves recent keys")
	expectIn(t, after(0, c.prove(c.row(2, 1), 0, c.present)), "key 1")
	expectIn(t, after(11*time.Second, c.prove(readerRow{Name: "soc", Revision: 3}, 0, c.present)), "has no key")
}

func TestTimeOfTheEventOrElseTheClockSelectsTheKey(t *testing.T) {
	c := newTestChain()
	row := c.row(1, 0)
	at := func(hours time.Duration) uint64 { return uint64(time.Now().Add(hours * time.Hour).UnixMilli()) }
	nodeWith := func(change uint64) string {
		row.Periods = []readerPeriod{{FromMs: 10, UntilMs: change, Key: c.keys[0]}, {FromMs: change, UntilMs: timeMsMax, Key: c.keys[1]}}
		node, _ := c.node(t, c.prove(row, 0, c.present))
		return node
	}
	change := at(-23)
	for ms, key := range map[uint64]string{9: "key 1", 10: "key 0", change - 1: "key 0", change: "key 1"} {
		expectIn(t, c.selected(t, c.reader(nodeWith(change)), ms), key)
	}
	// No time selects a period that is more than a day away.
	expectIn(t, c.selected(t, c.reader(nodeWith(at(-25))), 10), "key 1")
	expectIn(t, c.selected(t, c.reader(nodeWith(at(23))), at(30)), "key 1")
	expectIn(t, c.selected(t, c.reader(nodeWith(at(25))), at(30)), "key 0")
}

func TestSlowNodeIsNotAskedNext(t *testing.T) {
	defer func(before time.Duration) { nodeSlow = before }(nodeSlow)
	c := newTestChain()
	first, _ := c.node(t, c.prove(c.row(1, 0), 0, c.present))
	second, _ := c.node(t, c.prove(c.row(2, 1), 0, c.present))
	for limit, key := range map[time.Duration]string{time.Hour: "key 0", 0: "key 1"} {
		nodeSlow = limit
		reader := c.reader(first, second)
		expectIn(t, c.selected(t, reader, 1), "key 0")
		reader.asked = time.Time{}
		expectIn(t, c.selected(t, reader, 1), key)
	}
}

func TestPayloadThatAReceiptLeavesOutIsNotEmpty(t *testing.T) {
	hash := plainHash([]byte("left out"))
	_, err := new(ReaderKeys).Decrypt(Event{ContentSHA256: hash[:]}, nil)
	expectIn(t, CodeOf(err), "event.content_hash")
}

func TestProducerJournalsAndSendsOnlyCiphertexts(t *testing.T) {
	_, kafka := startBroker(t)
	c, ctx, config, event := newTestChain(), limited(t), producerConfig(t, kafka), finding(1)
	node, serve := c.node(t, c.prove(readerRow{Name: "soc"}, 0, c.present))
	config.EncryptFor, config.EventBytesMax, event.Payload = c.reader(node), 2000, []byte("only the reader sees this")
	producer := must(NewProducer(ctx, config))
	refusal := func(event Event) string {
		_, err := producer.Send(ctx, event, nil)
		return CodeOf(err)
	}
	expectIn(t, refusal(event), "reader.no_key")
	serve(c.prove(c.row(1, 0), 0, c.present))
	expectIn(t, refusal(Event{Payload: make([]byte, 1000)}), "event.too_large")
	expectIn(t, refusal(Event{Custody: []CustodyHop{{}}}), "event.field")
	id := must(producer.Send(ctx, event, nil))
	sent := readBundles(t, config, 41)[0][0]
	must(0, producer.Close())
	keys := must(openReaderText(t, conformance("payload").text("open_key_file"), "", 0o600))
	if opened, err := keys.Decrypt(sent, nil); sent.ID() != id || !bytes.Equal(opened, event.Payload) {
		t.Errorf("the event has another id or payload: %v", err)
	}
	journal := must(os.ReadFile(config.Journal))
	if !bytes.Contains(journal, sent.Payload) || bytes.Contains(journal, event.Payload) || bytes.Contains(encodeProto(sent), event.Payload) {
		t.Error("the journal lacks the ciphertext, or clear text has left the process")
	}
}
