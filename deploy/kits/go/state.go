package cybermesh

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"unicode/utf8"
)

// The hash of a branch without keys in the sparse Merkle trees of the state.
var emptyBranch = Hash([]byte("SPARSE_MERKLE_PLACEHOLDER_HASH__"))

type stateLeaf struct {
	_          struct{} `cbor:",toarray"`
	Key, Value Hash
}

// A stateProof leads from the value or the absence of a key through its subtree and its tenant to the state root.
type stateProof struct {
	_         struct{} `cbor:",toarray"`
	Version   uint16
	Height    uint64
	Key       []byte `max:"600"`
	Value     *[]byte
	Neighbour *stateLeaf
	Siblings  []Hash `max:"256"`
	Subtree   struct {
		_     struct{} `cbor:",toarray"`
		Entry *struct {
			_    struct{} `cbor:",toarray"`
			Root Hash
			Rows uint64
			Salt Hash
		}
		Neighbour                *stateLeaf
		Siblings, TenantSiblings []Hash `max:"256"`
	}
}

// verifyState checks the proof of a row against a proven decision. The caller compares the key.
func verifyState(data []byte, d *decision) (*stateProof, error) {
	p := new(stateProof)
	if err := cmp.Or(decodeCBOR(data, 1<<20+32<<10, p), checkFormat(p.Version)); err != nil {
		return nil, err
	}
	scope, _, hasScope := bytes.Cut(p.Key[min(1, len(p.Key)):], []byte{0})
	switch {
	case !hasScope || len(scope) == 0 || len(scope) > 192 || !utf8.Valid(scope):
		return nil, refuse("state_proof.form", "the key has no scope")
	case p.Height != d.Height:
		return nil, refuse("state_proof.height", "the proof belongs to another height")
	}
	rowsRoot, entry := emptyBranch, (*[]byte)(nil)
	if e := p.Subtree.Entry; e != nil {
		rowsRoot, entry = e.Root, new(append(binary.BigEndian.AppendUint64(e.Root[:], e.Rows), e.Salt[:]...))
	}
	tenant, _, _ := bytes.Cut(scope, []byte("/"))
	rows, rowsErr := climb(p.Key, p.Value, p.Neighbour, p.Siblings)
	tenantRoot, tenantErr := climb(p.Key[:len(scope)+2], entry, p.Subtree.Neighbour, p.Subtree.Siblings)
	if err := cmp.Or(rowsErr, tenantErr); err != nil {
		return nil, err
	}
	if rows != rowsRoot || must(climb(tenant, new(tenantRoot[:]), nil, p.Subtree.TenantSiblings)) != d.StateRoot {
		return nil, refuse("state_proof.root", "the path ends in another root")
	}
	return p, nil
}

// climb returns the root of one tree. The path of an absent key ends in an empty branch, or in the leaf of a neighbour.
func climb(key []byte, value *[]byte, leaf *stateLeaf, siblings []Hash) (Hash, error) {
	turns, hash, hasNeighbour := plainHash(key), emptyBranch, leaf != nil
	if value != nil && hasNeighbour {
		return Hash{}, refuse("state_proof.form", "the proof has a neighbour beside a value")
	} else if value != nil {
		leaf = &stateLeaf{Key: turns, Value: plainHash(*value)}
	}
	if leaf != nil {
		hash = plainHash([]byte("JMT::LeafNode"), leaf.Key[:], leaf.Value[:])
	}
	isMisplaced := hasNeighbour && leaf.Key == turns
	for step, sibling := range siblings {
		depth, left, right := len(siblings)-1-step, hash, sibling
		if turns.bit(depth) {
			left, right = sibling, hash
		}
		hash = plainHash([]byte("JMT::IntrnalNode"), left[:], right[:])
		isMisplaced = isMisplaced || hasNeighbour && leaf.Key.bit(depth) != turns.bit(depth)
	}
	if isMisplaced {
		return Hash{}, refuse("state_proof.neighbour", "the neighbour is on another path, or has the same key")
	}
	return hash, nil
}

func (h Hash) bit(index int) bool { return h[index/8]>>(7-index%8)&1 == 1 }
