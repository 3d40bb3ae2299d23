package cybermesh

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
	"sort"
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
	Subtree   entryProof
}

// An entryProof leads from the root and the number of a subtree's rows, or from their absence, to the state root.
type entryProof struct {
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

// rows returns the root and the number of the subtree's rows.
func (p *entryProof) rows() (Hash, uint64) {
	if p.Entry == nil {
		return emptyBranch, 0
	}
	return p.Entry.Root, p.Entry.Rows
}

// check verifies the entry of the subtree `space ‖ scope ‖ 0` against a state root.
func (p *entryProof) check(subtree []byte, stateRoot Hash) error {
	var entry *[]byte
	if e := p.Entry; e != nil {
		entry = new(append(binary.BigEndian.AppendUint64(e.Root[:], e.Rows), e.Salt[:]...))
	}
	tenant, _, _ := bytes.Cut(subtree[1:len(subtree)-1], []byte("/"))
	tenantRoot, err := climb(subtree, entry, p.Neighbour, p.Siblings)
	if err == nil && must(climb(tenant, new(tenantRoot[:]), nil, p.TenantSiblings)) != stateRoot {
		return errStateRoot
	}
	return err
}

var errStateRoot = refuse("state_proof.root", "the path ends in another root")

// A subtreeList collects the pages of one subtree. The proven count ends the list, and each page must add a row.
type subtreeList struct {
	root   Hash
	count  uint64
	leaves []stateLeaf
	rows   []stateRow
}

type stateRow struct{ Key, Value []byte }

func newSubtreeList(subtree, entry []byte, stateRoot Hash) (*subtreeList, error) {
	proof, list := new(entryProof), new(subtreeList)
	if err := decodeCBOR(entry, 32<<10, proof); err != nil {
		return nil, err
	}
	list.root, list.count = proof.rows()
	return list, proof.check(subtree, stateRoot)
}

// wanted returns the hashed key at which the next page begins, or false if no row is missing.
func (l *subtreeList) wanted() (from Hash, isMissing bool) {
	if len(l.leaves) > 0 {
		from = l.leaves[len(l.leaves)-1].Key
		for i := len(from) - 1; i >= 0; i-- {
			if from[i]++; from[i] != 0 {
				break
			}
		}
	}
	return from, uint64(len(l.leaves)) < l.count
}

func (l *subtreeList) add(page []stateRow) error {
	if _, isMissing := l.wanted(); isMissing && len(page) == 0 {
		return refuse("state_proof.root", "the list ends before its proven count")
	}
	for _, row := range page {
		key := plainHash(row.Key)
		if len(l.leaves) > 0 && bytes.Compare(l.leaves[len(l.leaves)-1].Key[:], key[:]) >= 0 {
			return refuse("state_proof.root", "the rows do not ascend by hashed key")
		}
		l.leaves, l.rows = append(l.leaves, stateLeaf{Key: key, Value: plainHash(row.Value)}), append(l.rows, row)
	}
	return nil
}

// finish returns the rows, ascending by key, if they rebuild the proven root.
func (l *subtreeList) finish() ([]stateRow, error) {
	if uint64(len(l.leaves)) != l.count || branchOf(l.leaves, 0) != l.root {
		return nil, refuse("state_proof.root", "a row was dropped, added or altered")
	}
	slices.SortFunc(l.rows, func(a, b stateRow) int { return bytes.Compare(a.Key, b.Key) })
	return l.rows, nil
}

// branchOf returns the hash of the branch with these ascending leaves, whose keys share their first `depth` bits.
func branchOf(leaves []stateLeaf, depth int) Hash {
	switch len(leaves) {
	case 0:
		return emptyBranch
	case 1:
		return leaves[0].hash()
	}
	split := sort.Search(len(leaves), func(i int) bool { return leaves[i].Key.bit(depth) })
	return innerHash(branchOf(leaves[:split], depth+1), branchOf(leaves[split:], depth+1))
}

func (l *stateLeaf) hash() Hash { return plainHash([]byte("JMT::LeafNode"), l.Key[:], l.Value[:]) }

func innerHash(left, right Hash) Hash {
	return plainHash([]byte("JMT::IntrnalNode"), left[:], right[:])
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
	found, err := climb(p.Key, p.Value, p.Neighbour, p.Siblings)
	if err := cmp.Or(err, p.Subtree.check(p.Key[:len(scope)+2], d.StateRoot)); err != nil {
		return nil, err
	}
	if root, _ := p.Subtree.rows(); found != root {
		return nil, errStateRoot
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
		hash = leaf.hash()
	}
	isMisplaced := hasNeighbour && leaf.Key == turns
	for step, sibling := range siblings {
		depth, left, right := len(siblings)-1-step, hash, sibling
		if turns.bit(depth) {
			left, right = sibling, hash
		}
		hash = innerHash(left, right)
		isMisplaced = isMisplaced || hasNeighbour && leaf.Key.bit(depth) != turns.bit(depth)
	}
	if isMisplaced {
		return Hash{}, refuse("state_proof.neighbour", "the neighbour is on another path, or has the same key")
	}
	return hash, nil
}

func (h Hash) bit(index int) bool { return h[index/8]>>(7-index%8)&1 == 1 }
