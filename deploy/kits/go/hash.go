package cybermesh

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math/bits"
	"slices"
)

// Hash is a SHA-256 hash, such as the genesis hash, an event's id or a key id.
type Hash [32]byte

// ParseHash reads 64 hex digits.
func ParseHash(text string) (Hash, error) {
	decoded, err := hex.DecodeString(text)
	if err != nil || len(decoded) != len(Hash{}) {
		return Hash{}, fmt.Errorf("%q is not a hash of 64 hex digits", text)
	}
	return Hash(decoded), nil
}

// String returns the hex digits.
func (h Hash) String() string { return hex.EncodeToString(h[:]) }

func plainHash(parts ...[]byte) Hash { return sha256.Sum256(slices.Concat(parts...)) }

func domainOf(name string) string { return "cybermesh/" + name + "/v1" }

func tagged(name string, parts ...[]byte) Hash {
	return plainHash([]byte(domainOf(name)), []byte{0}, slices.Concat(parts...))
}

// pae returns the bytes that a signature covers.
func pae(name string, body []byte) []byte {
	return fmt.Appendf(nil, "DSSEv1 %d %s %d %s", len(domainOf(name)), domainOf(name), len(body), body)
}

func leafHash(parts ...[]byte) Hash { return plainHash([]byte{0}, slices.Concat(parts...)) }

func nodeHash(left, right Hash) Hash { return plainHash([]byte{1}, left[:], right[:]) }

// rootOf returns the root of the RFC 6962 tree with these leaf hashes.
func rootOf(leaves []Hash) Hash {
	switch len(leaves) {
	case 0:
		return plainHash()
	case 1:
		return leaves[0]
	}
	split := 1 << (bits.Len(uint(len(leaves)-1)) - 1)
	return nodeHash(rootOf(leaves[:split]), rootOf(leaves[split:]))
}

// rootByPath returns the root to which a path leads from a leaf hash.
func rootByPath(hash Hash, index, size uint64, path []Hash) (Hash, error) {
	if index >= size {
		return Hash{}, refuse("proof.index", "a tree of %d leaves has no leaf %d", size, index)
	}
	// Above the level at which the leaf meets the last leaf, only left siblings exist.
	inner := bits.Len64(index ^ (size - 1))
	if expected := inner + bits.OnesCount64(index>>inner); len(path) != expected {
		return Hash{}, refuse("proof.length", "the path has %d steps instead of %d", len(path), expected)
	}
	for level, sibling := range path {
		if level < inner && index>>level&1 == 0 {
			hash = nodeHash(hash, sibling)
		} else {
			hash = nodeHash(sibling, hash)
		}
	}
	return hash, nil
}

func verifyInclusion(leaf Hash, index, size uint64, path []Hash, root Hash) error {
	found, err := rootByPath(leaf, index, size, path)
	if err == nil && found != root {
		return refuse("proof.root", "the path does not lead to the root")
	}
	return err
}

// hashesOf returns false if a part is not a hash.
func hashesOf(parts [][]byte) ([]Hash, bool) {
	hashes := make([]Hash, len(parts))
	for i, part := range parts {
		if len(part) != len(Hash{}) {
			return nil, false
		}
		hashes[i] = Hash(part)
	}
	return hashes, true
}
