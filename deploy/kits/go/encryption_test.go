package cybermesh

import (
	"bytes"
	"cmp"
	"crypto/hpke"
	"encoding/hex"
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

const unreadable = "payload.unreadable"

// conformance reads a file of tests/conformance.
func conformance(name string) (file vector) {
	decoder := json.NewDecoder(bytes.NewReader(must(os.ReadFile("../../../tests/conformance/" + name + "_vectors.json"))))
	decoder.UseNumber()
	must(0, decoder.Decode(&file))
	return file
}

func (v vector) vectors(field string) (list []vector) {
	for _, element := range v[field].([]any) {
		list = append(list, element.(map[string]any))
	}
	return list
}

func openReaderText(t *testing.T, text, passphrase string, mode os.FileMode) (*ReaderKeys, error) {
	path := filepath.Join(t.TempDir(), "soc.key")
	must(0, cmp.Or(os.WriteFile(path, []byte(text), mode), os.Chmod(path, mode)))
	return OpenReaderKeys(path, passphrase)
}

// openCase returns the plaintext of a case in hex, or the code of the refusal.
func openCase(keys *ReaderKeys, v vector) string {
	plaintext, err := keys.Decrypt(Event{
		Network: v.text("network"), Tenant: v.text("tenant"), Producer: v.bytes("producer"),
		Stream: uint32(v.number("stream")), Seq: v.number("seq"), Payload: v.bytes("payload"),
		Encryption: &Encryption{1, v.bytes("recipient"), v.bytes("encapsulation"), "soc", v.text("person")},
	}, v.bytes("person_secret"))
	return cmp.Or(CodeOf(err), hex.EncodeToString(plaintext))
}

// The library takes no randomness, so it can only open a vector.
func TestPublishedVectorsOfHPKEOpen(t *testing.T) {
	for _, v := range conformance("hpke").vectors("vectors") {
		key := must(must(hpke.NewKEM(uint16(v.number("kem_id")))).NewPrivateKey(v.bytes("skRm")))
		kdf, aead := must(hpke.NewKDF(uint16(v.number("kdf_id")))), must(hpke.NewAEAD(uint16(v.number("aead_id"))))
		opened, err := must(hpke.NewRecipient(v.bytes("enc"), key, kdf, aead, v.bytes("info"))).Open(v.bytes("aad"), v.bytes("ct"))
		if err != nil || !bytes.Equal(opened, v.bytes("pt")) || !bytes.Equal(key.PublicKey().Bytes(), v.bytes("pkRm")) {
			t.Errorf("%s: another key or plaintext: %v", v["source"], err)
		}
	}
}

func TestSharedPayloadsOpenUnlessChangedOrMoved(t *testing.T) {
	file := conformance("payload")
	keys := must(openReaderText(t, file.text("key_file"), file.text("passphrase"), 0o600))
	for _, v := range file.vectors("cases") {
		check := func(change vector, expected string) {
			changed := maps.Clone(v)
			maps.Copy(changed, change)
			if found := openCase(keys, changed); found != expected {
				t.Errorf("%s with %.80v: %q instead of %q", v["name"], change, found, expected)
			}
		}
		check(nil, v.text("plaintext"))
		for _, field := range []string{"payload", "encapsulation", "recipient", "producer", "person_secret"} {
			if flipped := v.bytes(field); len(flipped) > 0 {
				flipped[0] ^= 1
				check(vector{field: hex.EncodeToString(flipped)}, unreadable)
			}
		}
		for _, field := range []string{"network", "tenant"} {
			check(vector{field: "other"}, unreadable)
		}
		for _, field := range []string{"stream", "seq"} {
			check(vector{field: json.Number("99")}, unreadable)
		}
		check(vector{"person": "p-0", "person_secret": ""}, "payload.erased")
		check(vector{"person": "p-0", "person_secret": strings.Repeat("00", 32)}, unreadable)
	}
}

func TestDamagedOrExposedReaderFileIsRefused(t *testing.T) {
	file := conformance("payload")
	text := file.text("open_key_file")
	for i, c := range []struct {
		text string
		mode os.FileMode
		code string
	}{
		{text, 0o600, ""},
		{text, 0o640, "key_file.mode"},
		{text[:len(text)/2], 0o600, "key_file.format"},
		{strings.Replace(text, "period: 1", "period: 2", 1), 0o600, "key_file.format"},
		{file.text("key_file"), 0o600, "key_file.passphrase"},
	} {
		if _, err := openReaderText(t, c.text, "wrong", c.mode); CodeOf(err) != c.code {
			t.Errorf("file %d: %v instead of %q", i, err, c.code)
		}
	}
}

func TestInvalidPublicKeyIsRefused(t *testing.T) {
	valid := conformance("payload").vectors("periods")[0].bytes("key")
	for _, key := range [][]byte{append(bytes.Repeat([]byte{0xff}, 1184), valid[1184:]...), append(valid[:1184:1184], make([]byte, 32)...)} {
		if _, err := finding(1).encrypted("soc", key); CodeOf(err) != "reader.no_key" {
			t.Errorf("an invalid key got %v", err)
		}
	}
}
