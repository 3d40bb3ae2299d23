// The peer is Go's part in tests/e2e/kit/encryption_test.py and in the scenario rolling-upgrade.
//
//	peer encrypt KEY READER GENESIS NODE SEQ TEXT OUT
//	peer decrypt KEY PASSPHRASE_FILE BUNDLE
//	peer verify RECEIPT GENESIS
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"cybermesh"
)

func main() {
	args := os.Args[2:]
	if os.Args[1] == "verify" {
		must(cybermesh.VerifyReceipt(must(os.ReadFile(args[0])), must(cybermesh.ParseHash(args[1])), nil))
		return
	}
	if os.Args[1] == "decrypt" {
		keys := must(cybermesh.OpenReaderKeys(args[0], strings.TrimSpace(string(must(os.ReadFile(args[1]))))))
		payload, err := keys.Decrypt(must(cybermesh.DecodeBundle(must(os.ReadFile(args[2])))).Events[0], nil)
		fmt.Print(cmp.Or(cybermesh.CodeOf(err), string(payload)))
		return
	}
	keys := must(cybermesh.OpenKeyFile(args[0], ""))
	kid := keys.Public().KID()
	reader := cybermesh.Reader{
		Name: args[1], Tenant: "acme", Chain: must(cybermesh.ParseHash(args[2])), Nodes: args[3:4], Token: os.Getenv("CYBERMESH_TOKEN"),
	}
	event := must(reader.Encrypt(context.Background(), cybermesh.Event{
		Type: "Anomaly.Detected.v1", SchemaVersion: 1, Network: "cybermesh", Tenant: "acme", Producer: kid[:],
		Stream: 100, Seq: must(strconv.ParseUint(args[4], 10, 64)), CreatedAtMs: uint64(time.Now().UnixMilli()),
		EntityKind: "ip", EntityValue: "198.51.100.7", Payload: []byte(args[5]),
	}))
	must(0, os.WriteFile(args[6], cybermesh.SignBundle(keys, []cybermesh.Event{event}), 0o600))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
