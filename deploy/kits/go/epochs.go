package cybermesh

import (
	"cmp"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

const (
	genesisBytesMax = 16 << 20
	epochsMax       = 1024
)

// A genesis has the fields that a consumer needs. Nodes do not start with an invalid genesis, so its hash vouches for the rest.
type genesis struct {
	_                      struct{} `cbor:",toarray"`
	Version                uint16
	Network                string
	Nonce                  cbor.RawMessage
	TimeUs                 uint64
	Scheme                 uint8 `max:"2"`
	Validators             []validator
	Administrators, Limits cbor.RawMessage
	Topics                 []struct {
		_          struct{} `cbor:",toarray"`
		Name       string
		Partitions uint32 `max:"4096"`
	}
	Registry, Principals, Protected cbor.RawMessage
	ProtocolVersion                 uint32
	Continues                       cbor.RawMessage

	head head
}

// A head is the part of a genesis that proofs carry. Its hash is the chain id.
type head struct {
	_               struct{} `cbor:",toarray"`
	Version         uint16
	TimeUs          uint64
	Scheme          uint8       `max:"2"`
	Validators      []validator `max:"128"`
	ProtocolVersion uint32
	Content         Hash
}

func (h *head) check(chain Hash) error {
	if tagged("genesis", canonical(h)) != chain {
		return refuse("genesis.other", "the genesis does not have the trusted hash")
	}
	if h.Scheme == 0 {
		return refuse("wire.malformed", "the genesis has no signature scheme")
	}
	return checkFormat(h.Version)
}

func openGenesis(data []byte, chain Hash) (*genesis, error) {
	g := new(genesis)
	if err := decodeCBOR(data, genesisBytesMax, g); err != nil {
		return nil, err
	}
	g.head = head{
		Version: g.Version, TimeUs: g.TimeUs, Scheme: g.Scheme, Validators: g.Validators,
		ProtocolVersion: g.ProtocolVersion, Content: tagged("genesis-content", data),
	}
	return g, g.head.check(chain)
}

// A decisionProof is the certificate of the top: the decision itself, or a newer one whose history contains it.
type decisionProof struct {
	_           struct{} `cbor:",toarray"`
	Top         decision
	Certificate certificate
	Path        []Hash `max:"64"`
	isOwn       bool
}

func decodeDecisionProof(encoded union, d *decision) (*decisionProof, error) {
	proof, err := new(decisionProof), refuse("wire.malformed", "the proof of the decision has an unknown tag")
	switch encoded.Tag {
	case 1:
		proof.Top, proof.isOwn = *d, true
		err = decodeCBOR(encoded.Content, decisionProofBytesMax, &proof.Certificate)
	case 2:
		err = decodeCBOR(encoded.Content, decisionProofBytesMax, proof)
	}
	return proof, cmp.Or(err, d.checkShape(), proof.Top.checkShape(), proof.Certificate.checkShape())
}

// checkHistory checks the chain, and the path from the decision to the top.
func (p *decisionProof) checkHistory(d *decision, chain Hash) error {
	if d.Chain != chain || p.Top.Chain != chain {
		return refuse("chain.other", "the decision belongs to another chain")
	}
	hash := d.hash()
	if !p.isOwn && verifyInclusion(leafHash(hash[:]), d.Height, p.Top.Height, p.Path, p.Top.HistoryRoot) != nil {
		return refuse("receipt.history", "the history of the newer decision does not contain the decision")
	}
	return nil
}

type epochEnd struct {
	_              struct{} `cbor:",toarray"`
	Height         uint64
	Decision       Hash
	NextValidators Hash
}

func endOf(d *decision) epochEnd {
	return epochEnd{Height: d.Height, Decision: d.hash(), NextValidators: d.NextValidatorSetHash}
}

// epochs holds the committees and the known ends of epochs 0, 1, …. The ends stop retired keys from signing new heights.
type epochs struct {
	committees []*committee
	ends       []epochEnd
}

var errFork = refuse("receipt.epoch_change_fork", "a decision contradicts the known end of its epoch; treat this as an incident")

func newEpochs(g *head, chain Hash, ends []epochEnd) *epochs {
	first := &committee{chain: chain, scheme: g.Scheme, validators: g.Validators, setHash: validatorSetHash(g.Validators), protocol: g.ProtocolVersion}
	return &epochs{[]*committee{first}, ends}
}

func (e *epochs) newest() *committee { return e.committees[len(e.committees)-1] }

func (e *epochs) hasEnded(epoch uint64) bool { return epoch < uint64(len(e.ends)) }

// isRetired reports whether other validators have replaced those of a decision. An upgrade retires no keys.
func (e *epochs) isRetired(top *decision) bool {
	return len(e.ends) > 0 && e.ends[len(e.ends)-1].NextValidators != top.ValidatorSetHash
}

// extend applies the change that ends the newest epoch.
func (e *epochs) extend(change *epochChange) error {
	epoch, end := e.newest().epoch, endOf(&change.Decision)
	if e.hasEnded(epoch) && e.ends[epoch] != end {
		return errFork
	}
	next, err := e.newest().follow(change)
	if err != nil {
		return err
	}
	e.committees = append(e.committees, next)
	if !e.hasEnded(epoch) {
		e.ends = append(e.ends, end)
	}
	return nil
}

func (e *epochs) checkHeight(d *decision) error {
	switch {
	case d.Epoch > 0 && !e.hasEnded(d.Epoch-1):
		return refuse("receipt.epoch_unknown", "no epoch change leads to epoch %d", d.Epoch)
	case d.Height == 0 || d.Epoch > 0 && d.Height <= e.ends[d.Epoch-1].Height:
		return refuse("receipt.epoch_not_begun", "epoch %d had not begun at height %d", d.Epoch, d.Height)
	case !e.hasEnded(d.Epoch):
		return nil
	case d.Height > e.ends[d.Epoch].Height:
		return refuse("receipt.epoch_ended", "epoch %d ended below height %d", d.Epoch, d.Height)
	case (d.Height == e.ends[d.Epoch].Height || d.endsEpoch()) && endOf(d) != e.ends[d.Epoch]:
		return errFork
	}
	return nil
}

// prove checks the heights and the certificate of a decision that has passed checkHistory.
func (e *epochs) prove(d *decision, proof *decisionProof) error {
	top := &proof.Top
	if err := cmp.Or(e.checkHeight(d), e.checkHeight(top)); err != nil {
		return err
	}
	if top.Epoch > e.newest().epoch {
		return refuse("receipt.epoch_unknown", "no epoch change leads to epoch %d", top.Epoch)
	}
	if err := e.committees[top.Epoch].checkCertified(top, &proof.Certificate); err != nil {
		return err
	}
	// A proven decision that ends its epoch counts even without its epoch change.
	learned := epochs{e.committees, slices.Clip(e.ends)}
	for _, proven := range []*decision{d, top} {
		if proven.endsEpoch() && proven.Epoch == uint64(len(learned.ends)) && proven.Epoch < epochsMax {
			learned.ends = append(learned.ends, endOf(proven))
		}
	}
	if err := cmp.Or(learned.checkHeight(d), learned.checkHeight(top)); err != nil {
		return err
	}
	*e = learned
	return nil
}
