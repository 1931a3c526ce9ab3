// Encodes and decodes the structs of messages.go as protocol buffers.
//
// A tag has the number of the field, and "fixed64" or "sint64" for such numbers. Zero is not sent, so a field
// whose presence matters is a pointer, or a []byte that is nil when absent.

package quorate

import (
	"encoding/binary"
	"errors"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

const (
	wireVarint  = 0
	wireFixed64 = 1
	wireBytes   = 2
	wireFixed32 = 5
)

var errDamaged = errors.New("the answer is damaged")

// field describes the struct field with the same index.
type field struct {
	number     uint64
	wireType   uint64
	isRepeated bool
}

var fieldsByType sync.Map

func fieldsOf(message reflect.Type) []field {
	if known, ok := fieldsByType.Load(message); ok {
		return known.([]field)
	}

	var fields []field
	for declared := range message.Fields() {
		fields = append(fields, describe(declared))
	}
	fieldsByType.Store(message, fields)
	return fields
}

func describe(declared reflect.StructField) field {
	digits, encoding, _ := strings.Cut(declared.Tag.Get("pb"), ",")
	number, _ := strconv.ParseUint(digits, 10, 32)
	element := declared.Type
	isRepeated := element.Kind() == reflect.Slice && element.Elem().Kind() != reflect.Uint8
	if isRepeated || element.Kind() == reflect.Pointer {
		element = element.Elem()
	}

	switch kind := element.Kind(); {
	case encoding == "fixed64":
		return field{number, wireFixed64, isRepeated}
	case kind == reflect.Slice || kind == reflect.String || kind == reflect.Struct:
		return field{number, wireBytes, isRepeated}
	default:
		return field{number, wireVarint, isRepeated}
	}
}

// encode takes a pointer to a message.
func encode(message any) []byte {
	return appendMessage(make([]byte, 0, 128), reflect.ValueOf(message).Elem())
}

func appendMessage(out []byte, message reflect.Value) []byte {
	for index, field := range fieldsOf(message.Type()) {
		value := message.Field(index)
		if field.isRepeated {
			for i := range value.Len() {
				out = appendField(out, field, value.Index(i))
			}
		} else if !value.IsZero() {
			out = appendField(out, field, reflect.Indirect(value))
		}
	}
	return out
}

func appendField(out []byte, field field, value reflect.Value) []byte {
	out = binary.AppendUvarint(out, field.number<<3|field.wireType)
	if field.wireType == wireFixed64 {
		return binary.LittleEndian.AppendUint64(out, value.Uint())
	}

	switch value.Kind() {
	case reflect.Bool:
		return append(out, 1)
	case reflect.Int64:
		return binary.AppendVarint(out, value.Int())
	case reflect.String:
		return append(binary.AppendUvarint(out, uint64(value.Len())), value.String()...)
	case reflect.Slice:
		return append(binary.AppendUvarint(out, uint64(value.Len())), value.Bytes()...)
	case reflect.Struct:
		start := len(out)
		out = appendMessage(out, value)
		var length [binary.MaxVarintLen64]byte
		return slices.Insert(out, start, binary.AppendUvarint(length[:0], uint64(len(out)-start))...)
	default:
		return binary.AppendUvarint(out, value.Uint())
	}
}

// appendBytes adds a field to an encoded message, unless the value is empty.
func appendBytes(out []byte, number uint64, value []byte) []byte {
	if len(value) == 0 {
		return out
	}
	out = binary.AppendUvarint(out, number<<3|wireBytes)
	return append(binary.AppendUvarint(out, uint64(len(value))), value...)
}

// decode fills a message, which then shares no memory with data. It skips unknown fields.
func decode(data []byte, message any) error {
	return decodeMessage(data, reflect.ValueOf(message).Elem())
}

func decodeMessage(data []byte, message reflect.Value) error {
	fields := fieldsOf(message.Type())
	in := reader{rest: data}
	for len(in.rest) > 0 && in.err == nil {
		tag := in.varint()
		index := slices.IndexFunc(fields, func(field field) bool { return field.number == tag>>3 })
		if index < 0 {
			in.skip(tag & 7)
		} else {
			in.field(fields[index], tag&7, message.Field(index))
		}
	}
	return in.err
}

// reader keeps its first error, and returns zeros from then on.
type reader struct {
	rest []byte
	err  error
}

func (in *reader) field(field field, wireType uint64, into reflect.Value) {
	if field.isRepeated && wireType == wireBytes && field.wireType != wireBytes {
		in.packed(field, into)
		return
	}
	if wireType != field.wireType {
		in.fail()
		return
	}

	if field.isRepeated {
		into.Grow(1)
		into.SetLen(into.Len() + 1)
		into = into.Index(into.Len() - 1)
	} else if into.Kind() == reflect.Pointer {
		into.Set(reflect.New(into.Type().Elem()))
		into = into.Elem()
	}
	in.value(wireType, into)
}

func (in *reader) packed(field field, into reflect.Value) {
	numbers := reader{rest: in.take(in.varint())}
	for len(numbers.rest) > 0 {
		numbers.field(field, field.wireType, into)
	}
	if numbers.err != nil {
		in.fail()
	}
}

func (in *reader) value(wireType uint64, into reflect.Value) {
	if wireType == wireFixed64 {
		var number [8]byte
		copy(number[:], in.take(8))
		into.SetUint(binary.LittleEndian.Uint64(number[:]))
		return
	}

	switch number := in.varint(); into.Kind() {
	case reflect.Bool:
		into.SetBool(number != 0)
	case reflect.Int64:
		into.SetInt(int64(number>>1) ^ -int64(number&1))
	case reflect.String:
		into.SetString(string(in.take(number)))
	case reflect.Slice:
		into.SetBytes(append([]byte{}, in.take(number)...))
	case reflect.Struct:
		if decodeMessage(in.take(number), into) != nil {
			in.fail()
		}
	default:
		into.SetUint(number)
	}
}

func (in *reader) skip(wireType uint64) {
	switch wireType {
	case wireVarint:
		in.varint()
	case wireFixed64:
		in.take(8)
	case wireBytes:
		in.take(in.varint())
	case wireFixed32:
		in.take(4)
	default:
		in.fail()
	}
}

func (in *reader) varint() uint64 {
	number, length := binary.Uvarint(in.rest)
	if length <= 0 {
		in.fail()
		return 0
	}
	in.rest = in.rest[length:]
	return number
}

func (in *reader) take(length uint64) []byte {
	if length > uint64(len(in.rest)) {
		in.fail()
		return nil
	}
	taken := in.rest[:length]
	in.rest = in.rest[length:]
	return taken
}

func (in *reader) fail() {
	in.rest = nil
	in.err = errDamaged
}
