package cybermesh

import (
	"bytes"
	"crypto/ed25519"

	"filippo.io/edwards25519"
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

// isValidStrict applies the rule for validators. The signatures of producers follow ZIP-215 instead.
func isValidStrict(key, message, signature []byte) bool {
	return len(signature) == ed25519.SignatureSize && largePoint(key) != nil && largePoint(signature[:32]) != nil &&
		ed25519.Verify(key, message, signature)
}

// largePoint returns nil unless the bytes encode a point that does not have small order.
func largePoint(encoded []byte) *edwards25519.Point {
	point, err := new(edwards25519.Point).SetBytes(encoded)
	if err != nil || new(edwards25519.Point).MultByCofactor(point).Equal(edwards25519.NewIdentityPoint()) == 1 {
		return nil
	}
	return point
}

func isSoundEd25519(key []byte) bool {
	point := largePoint(key)
	if point == nil || !bytes.Equal(point.Bytes(), key) {
		return false
	}
	// A point is torsion-free if dividing it by 8 and multiplying it again restores it.
	eight := must(edwards25519.NewScalar().SetCanonicalBytes(append([]byte{8}, make([]byte, 31)...)))
	eighth := new(edwards25519.Point).ScalarMult(eight.Invert(eight), point)
	return eighth.MultByCofactor(eighth).Equal(point) == 1
}

// isSoundMLDSA requires 128 distinct coefficients in each row of t1, because a constant key allows forgeries.
func isSoundMLDSA(key []byte) bool {
	const seedBytes, rowBytes = 32, 320
	for start := seedBytes; start+rowBytes <= len(key); start += rowBytes {
		values := map[int]bool{}
		for bit := 0; bit < 8*rowBytes; bit += 10 {
			at := start + bit/8
			values[(int(key[at])|int(key[at+1])<<8)>>(bit%8)&0x3ff] = true
		}
		if len(values) < 128 {
			return false
		}
	}
	return len(key) > seedBytes
}
