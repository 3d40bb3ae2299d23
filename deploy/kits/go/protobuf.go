package cybermesh

import (
	"bytes"
	"reflect"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
)

// A message is a struct whose fields stand in the order of their numbers, from 1. A blank field holds the place of a
// reserved number. The messages are few and flat, so the module needs no generated code.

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
		} else if !field.IsZero() && (field.Kind() != reflect.Slice || field.Len() > 0) {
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

func readMessage(data []byte, message reflect.Value) bool {
	for len(data) > 0 {
		number, _, length := protowire.ConsumeField(data)
		if length < 0 || int(number) > message.NumField() {
			return false
		}
		field := message.Field(int(number) - 1)
		if isRepeated(field) {
			field.Set(reflect.Append(field, reflect.Zero(field.Type().Elem())))
			field = field.Index(field.Len() - 1)
		}
		_, _, header := protowire.ConsumeTag(data)
		if !field.CanSet() || !readField(data[header:length], field) {
			return false
		}
		data = data[length:]
	}
	return true
}

// readField may truncate a number or misread a wire type, because the message then encodes to other bytes.
func readField(data []byte, field reflect.Value) bool {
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
