// The operations and conditions of a write.

package quorate

import (
	"bytes"
	"cmp"
	"fmt"
)

// Op changes one key in [Client.Write]. The zero value is invalid.
type Op struct {
	message operation
	bounds  bounds // of the stored number
	err     error
}

// OpPut stores a value. It takes [TTL].
func OpPut(key string, value []byte, opts ...Option) Op {
	o, err := parseOptions("OpPut", "", optionTTL, opts)
	return Op{message: putMessage(key, bytes.Clone(value), o.ttlS), err: cmp.Or(checkKey(key), checkValue(value), err)}
}

// OpDelete deletes a key, which may be absent.
func OpDelete(key string) Op {
	return Op{message: operation{Delete: &operationDelete{key}}, err: checkKey(key)}
}

// OpAdd adds to a number, as [Client.Add] does. It takes [TTL], [AtLeast] and [AtMost].
func OpAdd(key string, amount int64, opts ...Option) Op {
	o, err := parseOptions("OpAdd", "", optionTTL|optionBound, opts)
	return addition(key, amount, o, err)
}

func addition(key string, amount int64, o *options, err error) Op {
	stored, boundsErr := o.bounds.beforeAdding(amount)
	return Op{addMessage(key, amount, o.ttlS), stored, cmp.Or(checkKey(key), err, boundsErr)}
}

func putMessage(key string, value []byte, ttlS uint32) operation {
	if ttlS == 0 {
		return operation{Put: &operationPut{key, value}}
	}
	return operation{PutWithTTL: &operationPutWithTTL{key, value, ttlS}}
}

func addMessage(key string, amount int64, ttlS uint32) operation {
	if ttlS == 0 {
		return operation{Add: &operationAdd{key, amount}}
	}
	return operation{AddWithTTL: &operationAddWithTTL{key, amount, ttlS}}
}

func (op Op) key() string {
	switch m := op.message; {
	case m.Put != nil:
		return m.Put.Key
	case m.PutWithTTL != nil:
		return m.PutWithTTL.Key
	case m.Delete != nil:
		return m.Delete.Key
	default:
		key, _ := op.addedKey()
		return key
	}
}

// addedKey returns false for other operations than additions.
func (op Op) addedKey() (string, bool) {
	switch {
	case op.message.Add != nil:
		return op.message.Add.Key, true
	case op.message.AddWithTTL != nil:
		return op.message.AddWithTTL.Key, true
	default:
		return "", false
	}
}

func (op Op) check() error {
	if op.message == (operation{}) {
		return invalid("operation", "it is the zero value; use OpPut, OpDelete or OpAdd")
	}
	return op.err
}

// Condition is a requirement for [If]. The zero value is invalid.
type Condition struct {
	message condition
	err     error
}

// HasVersion requires that a key has this version. 0 means that it is absent.
func HasVersion(key string, version uint64) Condition {
	return Condition{message: condition{Key: key, Version: &version}}
}

// HasValue requires that a key exists and has this value.
func HasValue(key string, value []byte) Condition {
	return Condition{condition{Key: key, Value: append([]byte{}, value...)}, checkValue(value)}
}

// Absent requires that a key does not exist.
func Absent(key string) Condition {
	return HasVersion(key, 0)
}

// Present requires that a key exists.
func Present(key string) Condition {
	return Condition{message: condition{Key: key, Exists: true}}
}

// NoOtherKeys requires that a range has no key except those that other conditions of the write name.
func NoOtherKeys(keys Range) Condition {
	return Condition{condition{NoOtherKeys: &keys.keys}, keys.check()}
}

func (c Condition) check() error {
	if c.message.NoOtherKeys != nil {
		return c.err
	}
	return cmp.Or(checkKey(c.message.Key), c.err)
}

func (c condition) subject() string {
	if c.NoOtherKeys != nil {
		return c.NoOtherKeys.String()
	}
	return fmt.Sprintf("key %q", c.Key)
}
