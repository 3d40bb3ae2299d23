package cybermesh

import (
	"cmp"
	"crypto/ed25519"
	"math/bits"
	"slices"
	"time"
)

const (
	schemeHybrid          = 2
	ed25519Bytes          = 64
	hybridBytes           = ed25519Bytes + 3309
	epochChangeBytesMax   = 1 << 20
	decisionProofBytesMax = 96 << 10
)

type tree struct {
	_    struct{} `cbor:",toarray"`
	Size uint64
	Root Hash
}

type outbox struct {
	_                         struct{} `cbor:",toarray"`
	Count                     uint64
	Root, HeadsHash, Previous Hash
}

// A decision summarizes the result of one block.
type decision struct {
	_                                      struct{} `cbor:",toarray"`
	Version                                uint16
	Chain                                  Hash
	Epoch, View, Height                    uint64
	Block                                  Hash
	TimeUs                                 uint64
	Previous, HistoryRoot                  Hash
	Tx                                     tree
	StateRoot                              Hash
	AuditLog                               tree
	Outbox                                 outbox
	ValidatorSetHash, NextValidatorSetHash Hash
	ProtocolVersion, NextProtocolVersion   uint32
}

func (d *decision) hash() Hash { return tagged("decision", canonical(d)) }

func (d *decision) time() time.Time { return time.UnixMicro(int64(d.TimeUs)) }

func (d *decision) endsEpoch() bool {
	return d.NextValidatorSetHash != d.ValidatorSetHash || d.NextProtocolVersion != d.ProtocolVersion
}

func (d *decision) checkShape() error { return checkFormat(d.Version) }

// A certificate has the attestations of a quorum for one decision.
type certificate struct {
	_                   struct{} `cbor:",toarray"`
	Epoch, View, Height uint64
	Decision            Hash
	Attestations        struct {
		_          struct{} `cbor:",toarray"`
		Signers    []byte   `max:"16"`
		Signatures [][]byte `max:"128"`
	}
}

func (c *certificate) signers() (indices []int) {
	for i, set := range c.Attestations.Signers {
		for ; set != 0; set &= set - 1 {
			indices = append(indices, 8*i+bits.TrailingZeros8(set))
		}
	}
	return indices
}

func (c *certificate) checkShape() error {
	set, signatures := c.Attestations.Signers, c.Attestations.Signatures
	if len(set) > 0 && set[len(set)-1] == 0 || slices.ContainsFunc(signatures, func(s []byte) bool { return len(s) > hybridBytes }) {
		return refuse("wire.malformed", "the signers or a signature of a certificate are malformed")
	}
	if len(c.signers()) != len(signatures) {
		return refuse("certificate.signers", "the numbers of signers and signatures differ")
	}
	return nil
}

type validator struct {
	_       struct{} `cbor:",toarray"`
	Name    string   `max:"64"`
	Ed25519 [32]byte
	MLDSA65 [1952]byte
	Network [32]byte
}

func validatorSetHash(set []validator) Hash { return tagged("validator-set", canonical(set)) }

// An epochChange is the last decision of an epoch, with the validators of the next.
type epochChange struct {
	_           struct{} `cbor:",toarray"`
	Decision    decision
	Certificate certificate
	Next        []validator `max:"128"`
}

func decodeEpochChange(data []byte) (*epochChange, error) {
	change := new(epochChange)
	if err := decodeCBOR(data, epochChangeBytesMax, change); err != nil {
		return nil, err
	}
	switch err := cmp.Or(change.Decision.checkShape(), change.Certificate.checkShape()); {
	case err != nil:
		return nil, err
	case !change.Decision.endsEpoch():
		return nil, refuse("epoch_change.decision", "the decision ends no epoch")
	case change.Decision.NextValidatorSetHash != validatorSetHash(change.Next):
		return nil, refuse("epoch_change.set", "the decision names other validators")
	}
	return change, nil
}

// A committee is the validators of one epoch, which begins above rootHeight.
type committee struct {
	chain             Hash
	scheme            uint8
	epoch, rootHeight uint64
	validators        []validator
	setHash           Hash
	protocol          uint32
}

func (c *committee) checkEpoch(chain Hash, epoch uint64) error {
	if chain != c.chain {
		return refuse("chain.other", "the decision belongs to another chain")
	}
	if epoch != c.epoch {
		return refuse("epoch.other", "the message belongs to epoch %d instead of %d", epoch, c.epoch)
	}
	return nil
}

// checkForm makes the checks of a certificate that need no cryptography.
func (c *committee) checkForm(proof *certificate) error {
	signers, n, length := proof.signers(), len(c.validators), ed25519Bytes
	if c.scheme == schemeHybrid {
		length = hybridBytes
	}
	switch quorum, err := (n+(n-1)/3+2)/2, c.checkEpoch(c.chain, proof.Epoch); {
	case err != nil:
		return err
	case len(signers) > 0 && slices.Max(signers) >= n:
		return refuse("validator.unknown", "a signer is not a validator")
	case len(signers) != quorum:
		return refuse("certificate.quorum", "the certificate has %d signers instead of %d", len(signers), quorum)
	case slices.ContainsFunc(proof.Attestations.Signatures, func(s []byte) bool { return len(s) != length }):
		return refuse("signature.length", "a signature does not have %d bytes", length)
	}
	return nil
}

func (c *committee) checkCertified(d *decision, proof *certificate) error {
	switch err := c.checkEpoch(d.Chain, d.Epoch); {
	case err != nil:
		return err
	case proof.Epoch != d.Epoch || proof.View != d.View || proof.Height != d.Height || proof.Decision != d.hash():
		return refuse("certificate.decision", "the certificate belongs to another decision")
	case d.ValidatorSetHash != c.setHash:
		return refuse("decision.validator_set", "the decision names other validators")
	case d.ProtocolVersion != c.protocol:
		return refuse("decision.protocol", "the decision names another protocol version")
	}
	return c.checkSignatures(proof)
}

func (c *committee) checkSignatures(proof *certificate) error {
	if err := c.checkForm(proof); err != nil {
		return err
	}
	message := pae("attestation", canonical([]any{c.chain, proof.Epoch, proof.View, proof.Height, proof.Decision}))
	for i, index := range proof.signers() {
		signer, signature := &c.validators[index], proof.Attestations.Signatures[i]
		if !ed25519.Verify(signer.Ed25519[:], message, signature[:ed25519Bytes]) ||
			c.scheme == schemeHybrid && !isValidMLDSA(algorithmMLDSA65, signer.MLDSA65[:], message, signature[ed25519Bytes:]) {
			return refuse("signature.invalid", "the signature of %s is invalid", signer.Name)
		}
	}
	return nil
}

// follow verifies the change that ends this epoch, and returns the next committee.
func (c *committee) follow(change *epochChange) (*committee, error) {
	last := &change.Decision
	if last.Height <= c.rootHeight {
		return nil, refuse("epoch_change.decision", "the epoch ends before it begins")
	}
	next := &committee{c.chain, c.scheme, c.epoch + 1, last.Height, change.Next, last.NextValidatorSetHash, last.NextProtocolVersion}
	return next, c.checkCertified(last, &change.Certificate)
}
