package cybermesh

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"

	"github.com/cloudflare/circl/sign"
	"golang.org/x/crypto/scrypt"
)

const keyFileBytesMax = 64 << 10

var (
	openKeyFile = regexp.MustCompile(
		`^CyberMesh open keys\nversion: 1\nrole: producer\nml-dsa: (44|65|87)\nseed: ([0-9a-fA-F]{64})\n?$`)
	encryptedKeyFile = regexp.MustCompile(
		`^CyberMesh private keys\nversion: 1\nrole: producer\nkid: ([0-9a-f]{64})\nseal: ([0-9a-f]{64})\n` +
			strings.Repeat(`\nuse: sign\npublic: ([0-9a-f]{64})\n(-----BEGIN [^-]+-----[^-]+-----END [^-]+-----\n)`, 2) + `$`)
	levels = map[string]int32{"44": 2, "65": 3, "87": 4}
	oids   = map[string]int32{
		"1.3.101.112": 1, "2.16.840.1.101.3.4.3.17": 2, "2.16.840.1.101.3.4.3.18": 3, "2.16.840.1.101.3.4.3.19": 4,
	}
	errKeyFile = refuse("key_file.format", "the file is damaged, or holds the keys of another role")
)

// Keys are the private keys of a producer: one for Ed25519, and one for ML-DSA.
type Keys struct {
	public  KeyList
	private []sign.PrivateKey
}

// Public returns the public keys.
func (k *Keys) Public() KeyList { return k.public }

// add derives a key from its seed, and returns the public key.
func (k *Keys) add(algorithm int32, seed []byte) []byte {
	public, private := algorithms[algorithm].DeriveKey(seed)
	encoded := must(public.MarshalBinary())
	k.public = append(k.public, PublicKey{Algorithm: algorithm, Key: encoded})
	k.private = append(k.private, private)
	return encoded
}

func (k *Keys) sign(message []byte) (signatures []Signature) {
	kid := k.public.KID()
	for i, private := range k.private {
		signatures = append(signatures, Signature{kid[:], k.public[i].Algorithm, private.Scheme().Sign(private, message, nil)})
	}
	return signatures
}

// OpenKeyFile reads a producer's private key file. Only an encrypted file needs a passphrase.
func OpenKeyFile(path, passphrase string) (*Keys, error) {
	text, err := readPrivateFile(path)
	if err != nil {
		return nil, err
	}
	if strings.Contains(text, "\nuri: pkcs11:") {
		return nil, refuse("key.token", "the kit cannot use a key in a token: let the gateway sign")
	}
	if found := encryptedKeyFile.FindStringSubmatch(text); found != nil {
		return decryptKeys(found[1], found[2], found[3:], passphrase)
	}
	found := openKeyFile.FindStringSubmatch(text)
	if found == nil {
		return nil, errKeyFile
	}
	keys := new(Keys)
	for number, algorithm := range []int32{algorithmEd25519, levels[found[1]]} {
		seed := tagged("open-key", must(hex.DecodeString(found[2])), []byte{0, 0, 0, byte(number)})
		keys.add(algorithm, seed[:])
	}
	return keys, nil
}

// ReadPublicKeys reads a producer's public key file.
func ReadPublicKeys(path string) (keys KeyList, err error) {
	var file struct {
		KID  string
		Keys []struct{ Algorithm, Key string }
	}
	data, _, err := readKeyFile(path)
	if err != nil {
		return nil, err
	}
	if json.Unmarshal(data, &file) != nil {
		return nil, errKeyFile
	}
	for _, key := range file.Keys {
		for number, scheme := range algorithms {
			if decoded, err := hex.DecodeString(key.Key); err == nil && scheme.Name() == key.Algorithm {
				keys = append(keys, PublicKey{Algorithm: number, Key: decoded})
			}
		}
	}
	if keys.KID().String() != file.KID {
		return nil, errKeyFile
	}
	return keys, nil
}

func readPrivateFile(path string) (string, error) {
	data, mode, err := readKeyFile(path)
	if err == nil && mode&0o077 != 0 {
		return "", refuse("key_file.mode", "other users can access %s; run `chmod 600` on it", path)
	}
	return strings.ReplaceAll(string(data), "\r\n", "\n"), err
}

// readKeyFile takes the mode from the open file, so that the file cannot be swapped between the check and the read.
func readKeyFile(path string) ([]byte, os.FileMode, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, 0, err
	}
	defer file.Close()
	facts, err := file.Stat()
	if err != nil {
		return nil, 0, err
	}
	if !facts.Mode().IsRegular() || facts.Size() > keyFileBytesMax {
		return nil, 0, errKeyFile
	}
	data, err := io.ReadAll(io.LimitReader(file, keyFileBytesMax))
	return data, facts.Mode(), err
}

// decryptKeys takes the hash of each public key, followed by its block. The cipher does not authenticate; the hashes do.
func decryptKeys(kid, seal string, blocks []string, passphrase string) (*Keys, error) {
	keys, sealed := new(Keys), []byte("cybermesh key file 1 producer 2\n")
	for i := 0; i < len(blocks); i += 2 {
		algorithm, seed, err := decryptSeed(blocks[i+1], passphrase)
		if err != nil {
			return nil, err
		}
		public := plainHash(keys.add(algorithm, seed))
		if public.String() != blocks[i] || (algorithm == algorithmEd25519) != (i == 0) {
			return nil, errKeyFile
		}
		sealed = fmt.Appendf(sealed, "%s%ssign %s\n", seed, public[:], algorithms[algorithm].Name())
	}
	if plainHash(sealed).String() != seal || keys.public.KID().String() != kid {
		return nil, errKeyFile
	}
	return keys, nil
}

type identified[Parameters any] struct {
	ID         asn1.ObjectIdentifier
	Parameters Parameters
}

// encryptedKey is PKCS #8 under PBES2, with scrypt and AES-256-CBC.
type encryptedKey struct {
	Scheme identified[struct {
		Derivation identified[struct {
			Salt    []byte
			N, R, P int
		}]
		Cipher identified[[]byte]
	}]
	Data []byte
}

func decryptSeed(text, passphrase string) (algorithm int32, seed []byte, err error) {
	var encrypted encryptedKey
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return 0, nil, errKeyFile
	}
	_, err = asn1.Unmarshal(block.Bytes, &encrypted)
	cost, iv := encrypted.Scheme.Parameters.Derivation.Parameters, encrypted.Scheme.Parameters.Cipher.Parameters
	// The file chooses the cost of the derivation, which may take at most 256 MiB.
	isAffordable := cost.N >= 1<<14 && cost.R > 0 && cost.R <= (256<<20)/128/cost.N && cost.P == 1
	if err != nil || !isAffordable || len(iv) != aes.BlockSize || len(encrypted.Data)%aes.BlockSize != 0 {
		return 0, nil, errKeyFile
	}
	key, err := scrypt.Key([]byte(passphrase), cost.Salt, cost.N, cost.R, cost.P, 32)
	if err != nil {
		return 0, nil, errKeyFile
	}
	plain := bytes.Clone(encrypted.Data)
	cipher.NewCBCDecrypter(must(aes.NewCipher(key)), iv).CryptBlocks(plain, plain)
	var private struct {
		Version   int
		Algorithm pkix.AlgorithmIdentifier
		Key       []byte
	}
	// Two bytes of framing precede the seed.
	_, err = asn1.Unmarshal(plain, &private)
	if algorithm = oids[private.Algorithm.Algorithm.String()]; err != nil || algorithm == 0 || len(private.Key) != 2+32 {
		return 0, nil, refuse("key_file.passphrase", "the passphrase is missing or wrong, or the file was altered")
	}
	return algorithm, private.Key[2:], nil
}
