package cybermesh

import (
	"github.com/cloudflare/circl/sign"
	circl "github.com/cloudflare/circl/sign/ed25519"
	"github.com/cloudflare/circl/sign/mldsa/mldsa44"
	"github.com/cloudflare/circl/sign/mldsa/mldsa65"
	"github.com/cloudflare/circl/sign/mldsa/mldsa87"
)

const (
	algorithmEd25519 = 1
	algorithmMLDSA65 = 3
	signaturesMax    = 4
)

// The signature algorithms, by their numbers. Their names are those of the key files.
var algorithms = map[int32]sign.Scheme{1: circl.Scheme(), 2: mldsa44.Scheme(), 3: mldsa65.Scheme(), 4: mldsa87.Scheme()}

// KeyList holds the public keys of one signer, ascending by algorithm.
type KeyList []PublicKey

// PublicKey is one key of a key list.
type PublicKey struct {
	_         struct{} `cbor:",toarray"`
	Algorithm int32
	Key       []byte `max:"2592"`
}

// KID returns the key id, which covers all keys.
func (k KeyList) KID() Hash { return tagged("kid", canonical(k)) }

func (k KeyList) key(algorithm int32) []byte {
	for _, key := range k {
		if key.Algorithm == algorithm {
			return key.Key
		}
	}
	return nil
}

func isValidMLDSA(algorithm int32, key, message, signature []byte) bool {
	scheme := algorithms[algorithm]
	public, err := scheme.UnmarshalBinaryPublicKey(key)
	return err == nil && len(signature) == scheme.SignatureSize() && scheme.Verify(public, message, signature, nil)
}
