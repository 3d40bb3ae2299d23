package cybermesh

import (
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/hpke"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"regexp"
	"slices"
)

const encapsulationBytes = 1120

var readerKeyFile = regexp.MustCompile(`^(CyberMesh reader keys\nversion: 1\n(?:period: \d+ \d+ [0-9a-f]{64}\n)*)` +
	`seeds: ((?:[0-9a-f]{2})+)\n\n(?:open: ([0-9a-f]{64})|(-----BEGIN [^-]+-----[^-]+-----END [^-]+-----))\n?$`)

// info binds a ciphertext to its event.
func (e Event) info() []byte {
	info := fmt.Appendf(nil, "%s\x00%s\x00%s\x00%s", domainOf("payload"), e.Network, e.Tenant, e.Producer)
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(info, e.Stream), e.Seq)
}

func (e Event) encrypted(reader string, key []byte) (Event, error) {
	var sealed []byte
	public, err := hpke.MLKEM768X25519().NewPublicKey(key)
	if err == nil {
		sealed, err = hpke.Seal(public, hpke.HKDFSHA256(), hpke.AES256GCM(), e.info(), e.Payload)
	}
	if err != nil {
		return Event{}, refuse("reader.no_key", "the reader %s has an invalid key; register new keys", reader)
	}
	recipient, content := plainHash(key), plainHash(sealed[encapsulationBytes:])
	e.Payload, e.ContentSHA256, e.ContentType = sealed[encapsulationBytes:], content[:], cmp.Or(e.ContentType, "application/octet-stream")
	e.Encryption = &Encryption{Scheme: 1, Recipient: recipient[:], Encapsulation: sealed[:encapsulationBytes], Reader: reader}
	e.received = nil
	return e, nil
}

// ReaderKeys are the private keys of a reader.
type ReaderKeys struct{ byRecipient map[string]hpke.PrivateKey }

// OpenReaderKeys reads a file of `cybermesh key create --role reader`. Only an encrypted file needs a passphrase.
func OpenReaderKeys(path, passphrase string) (*ReaderKeys, error) {
	text, err := readPrivateFile(path)
	if err != nil {
		return nil, err
	}
	found := readerKeyFile.FindStringSubmatch(text)
	if found == nil {
		return nil, errKeyFile
	}
	fileKey := must(hex.DecodeString(found[3]))
	if found[4] != "" {
		if _, fileKey, err = decryptSeed(found[4], passphrase); err != nil {
			return nil, err
		}
	}
	key := plainHash([]byte("cybermesh reader file 1"), fileKey)
	seeds, err := openGCM(key[:], append(make([]byte, 12), must(hex.DecodeString(found[2]))...), []byte(found[1]))
	if err != nil || len(seeds)%32 != 0 {
		return nil, errKeyFile
	}
	keys := &ReaderKeys{map[string]hpke.PrivateKey{}}
	for seed := range slices.Chunk(seeds, 32) {
		private := must(hpke.MLKEM768X25519().NewPrivateKey(seed))
		recipient := plainHash(private.PublicKey().Bytes())
		keys.byRecipient[string(recipient[:])] = private
	}
	return keys, nil
}

// Decrypt returns the payload of an event whose proof or signature the caller has verified. A clear payload is returned as
// it is. `person` may be nil, unless the payload is about a person: it then needs the 32 bytes of that person's secret.
func (k *ReaderKeys) Decrypt(event Event, person []byte) ([]byte, error) {
	e := event.Encryption
	if event.IsPayloadLeftOut() && len(event.ContentSHA256) > 0 {
		return nil, refuse("event.content_hash", "the receipt leaves the payload out")
	} else if e == nil {
		return event.Payload, nil
	}
	key := k.byRecipient[string(e.Recipient)]
	if key == nil {
		return nil, refuse("payload.unreadable", "the file lacks this key of the reader %s", e.Reader)
	}
	opened, err := hpke.Open(key, hpke.HKDFSHA256(), hpke.AES256GCM(), event.info(), slices.Concat(e.Encapsulation, event.Payload))
	if err == nil && e.Person != "" {
		if len(person) == 0 {
			return nil, refuse("payload.erased", "the payload also needs the secret of %s", e.Person)
		}
		mac := hmac.New(sha256.New, person)
		mac.Write([]byte("payload"))
		opened, err = openGCM(mac.Sum(nil), opened, event.info())
	}
	if err != nil {
		return nil, refuse("payload.unreadable", "the ciphertext was changed or made for another event, or the person's secret is wrong")
	}
	return opened, nil
}

// openGCM decrypts a nonce of 12 bytes, followed by a ciphertext of AES-256-GCM.
func openGCM(key, message, aad []byte) ([]byte, error) {
	return must(cipher.NewGCMWithRandomNonce(must(aes.NewCipher(key)))).Open(nil, nil, message, aad)
}
