package cybermesh

import (
	"bytes"
	"math"
	"reflect"
	"strconv"

	"github.com/fxamacker/cbor/v2"
)

// The longest list in a message has the 4,096 partitions of a topic, or the keys of a genesis.
var (
	cborDecoder = must(cbor.DecOptions{MaxNestedLevels: 16, MaxArrayElements: 4096}.DecMode())
	cborEncoder = must(cbor.EncOptions{NilContainers: cbor.NilContainerAsEmpty}.EncMode())
)

// A union is a tag and its content, which is decoded once the tag is known.
type union struct {
	_       struct{} `cbor:",toarray"`
	Tag     uint8
	Content cbor.RawMessage
}

// must takes the result of a call that no input can make fail.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func canonical(value any) []byte { return must(cborEncoder.Marshal(value)) }

// decodeCBOR accepts only the canonical encoding of a value within the bounds of its type.
func decodeCBOR(data []byte, bytesMax int, into any) error {
	if len(data) > bytesMax {
		return refuse("wire.too_large", "the message has %d bytes, but may have at most %d", len(data), bytesMax)
	}
	if err := cborDecoder.Unmarshal(data, into); err != nil || !bytes.Equal(canonical(into), data) {
		return refuse("wire.malformed", "the input is not the canonical encoding of the expected message")
	}
	if !isBounded(reflect.ValueOf(into).Elem()) {
		return refuse("wire.malformed", "a number, a text or a list exceeds its bounds")
	}
	return nil
}

func checkFormat(found uint16) error {
	if found != 1 {
		return refuse("wire.version", "unproven: the data has the format %d, so it is forged or needs a newer module", found)
	}
	return nil
}

// isBounded checks that each uint64 fits an int64, that texts are printable, and that fields respect their tag `max`.
func isBounded(value reflect.Value) bool {
	switch value.Kind() {
	case reflect.Uint64:
		return value.Uint() <= math.MaxInt64
	case reflect.String:
		return isPrintable(value.String(), 0, math.MaxInt)
	case reflect.Slice:
		for i := 0; i < value.Len() && value.Type().Elem().Kind() != reflect.Uint8; i++ {
			if !isBounded(value.Index(i)) {
				return false
			}
		}
	case reflect.Struct:
		for field, content := range value.Fields() {
			limit, err := strconv.Atoi(field.Tag.Get("max"))
			if err == nil && sizeOf(content) > limit || !isBounded(content) {
				return false
			}
		}
	}
	return true
}

func sizeOf(value reflect.Value) int {
	if value.CanUint() {
		return int(value.Uint())
	}
	return value.Len()
}
