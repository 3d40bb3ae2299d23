package cybermesh

import (
	"bytes"
	"reflect"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
)

// A message is a struct whose fields stand in the order of their numbers, from 1. Unexported fields come last, and do not count.
// The messages are few and flat, so the module needs no generated code.

func encodeProto(message any) []byte {
	return appendMessage(nil, reflect.Indirect(reflect.ValueOf(message)))
}

func appendMessage(out []byte, message reflect.Value) []byte {
	for i := range message.NumField() {
		number, field := protowire.Number(i+1), message.Field(i)
		if isRepeated(field) {
			for j := range field.Len() {
				out = appendField(out, number, field.Index(j))
			}
		} else if field.CanInterface() && !field.IsZero() && (field.Kind() != reflect.Slice || field.Len() > 0) {
			out = appendField(out, number, field)
		}
	}
	return out
}

func isRepeated(field reflect.Value) bool {
	return field.Kind() == reflect.Slice && field.Type().Elem().Kind() != reflect.Uint8
}

func appendField(out []byte, number protowire.Number, value reflect.Value) []byte {
	varint := func(content uint64) []byte {
		return protowire.AppendVarint(protowire.AppendTag(out, number, protowire.VarintType), content)
	}
	blob := func(content []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(out, number, protowire.BytesType), content)
	}
	switch value.Kind() {
	case reflect.Uint32, reflect.Uint64:
		return varint(value.Uint())
	case reflect.Int32:
		return varint(uint64(value.Int()))
	case reflect.Bool:
		return varint(protowire.EncodeBool(value.Bool()))
	case reflect.String:
		return blob([]byte(value.String()))
	case reflect.Slice:
		return blob(value.Bytes())
	default:
		return blob(appendMessage(nil, reflect.Indirect(value)))
	}
}

// decodeProto accepts only the canonical encoding. `group` begins the code of a refusal. The message shares `data`.
func decodeProto(data []byte, bytesMax int, group string, into any) error {
	if len(data) > bytesMax {
		return refuse(group+".too_large", "the message has %d bytes, but may have at most %d", len(data), bytesMax)
	}
	if !readMessage(data, reflect.ValueOf(into).Elem()) || !bytes.Equal(encodeProto(into), data) {
		return refuse(group+".malformed", "the input is not the canonical encoding of the expected message")
	}
	return nil
}

// countFields counts the occurrences of a field before the first malformed one, and allocates nothing.
func countFields(data []byte, wanted protowire.Number) (count int) {
	for {
		number, _, length := protowire.ConsumeField(data)
		if length < 0 {
			return count
		}
		if number == wanted {
			count++
		}
		data = data[length:]
	}
}

// readMessage skips unknown fields.
func readMessage(data []byte, message reflect.Value) bool {
	for len(data) > 0 {
		number, kind, length := protowire.ConsumeField(data)
		if length < 0 {
			return false
		}
		_, _, header := protowire.ConsumeTag(data)
		isKnown := int(number) <= message.NumField() && message.Field(int(number)-1).CanSet()
		if isKnown && !readField(data[header:length], kind, message.Field(int(number)-1)) {
			return false
		}
		data = data[length:]
	}
	return true
}

// readField truncates a number that exceeds its type, as all protobuf libraries do.
func readField(data []byte, kind protowire.Type, field reflect.Value) bool {
	if isRepeated(field) {
		field.Set(reflect.Append(field, reflect.Zero(field.Type().Elem())))
		field = field.Index(field.Len() - 1)
	}
	isNumber := field.CanUint() || field.CanInt() || field.Kind() == reflect.Bool
	if isNumber && kind != protowire.VarintType || !isNumber && kind != protowire.BytesType {
		return false
	}
	number, _ := protowire.ConsumeVarint(data)
	content, _ := protowire.ConsumeBytes(data)
	switch field.Kind() {
	case reflect.Uint32, reflect.Uint64:
		field.SetUint(number)
	case reflect.Int32:
		field.SetInt(int64(number))
	case reflect.Bool:
		field.SetBool(number != 0)
	case reflect.String:
		field.SetString(string(content))
		return utf8.Valid(content)
	case reflect.Slice:
		field.SetBytes(content[:len(content):len(content)])
	case reflect.Pointer:
		field.Set(reflect.New(field.Type().Elem()))
		return readMessage(content, field.Elem())
	default:
		return readMessage(content, field)
	}
	return true
}

// withoutPayload cuts the payload out of an event. It also checks the framing, which leaves the payload one place and one form.
func withoutPayload(event []byte) (covered []byte, isFramed bool) {
	const payloadField, hashField = 20, 21
	for previous := protowire.Number(0); len(event) > 0; {
		number, kind, length := protowire.ConsumeField(event)
		if length < 0 || !number.IsValid() || number < previous || kind != protowire.VarintType && kind != protowire.BytesType {
			return nil, false
		}
		_, _, header := protowire.ConsumeTag(event)
		value, size := protowire.ConsumeVarint(event[header:])
		isShortest := header == protowire.SizeTag(number) && size == protowire.SizeVarint(value)
		if !isShortest || (number == payloadField || number == hashField) && (number == previous || value == 0) {
			return nil, false
		}
		if number != payloadField {
			covered = append(covered, event[:length]...)
		}
		previous, event = number, event[length:]
	}
	return covered, true
}
