// Turns the key of a keyspace into the stored key, which selects its shard. Pure.

package quorate

import (
	"encoding/binary"
	"math/bits"
)

// keyspaceTable has the keyspaces by name. The nil value knows none.
type keyspaceTable map[string]keyspace

func newKeyspaceTable(listed []keyspace) keyspaceTable {
	table := keyspaceTable{}
	for _, space := range listed {
		if !space.Retired {
			table[space.Name] = space
		}
	}
	return table
}

// storedKey returns false for an unknown keyspace.
func (t keyspaceTable) storedKey(to target) (string, bool) {
	if to.keyspace == "" {
		return to.key, true
	}
	space, isKnown := t[to.keyspace]
	if space.Hash.Buckets < 2 {
		return space.Prefix + to.key, isKnown
	}

	bucket := sipHash(to.key) >> (64 - bits.TrailingZeros32(space.Hash.Buckets))
	return space.Prefix + string([]byte{byte(bucket >> 8), byte(bucket)}) + to.key, true
}

// sipHash is SipHash-2-4 with the key 00 01 .. 0f.
func sipHash(text string) uint64 {
	const low, high = 0x0706050403020100, 0x0f0e0d0c0b0a0908
	v := sipState{low ^ 0x736f6d6570736575, high ^ 0x646f72616e646f6d, low ^ 0x6c7967656e657261, high ^ 0x7465646279746573}

	padded := make([]byte, len(text)/8*8+8)
	copy(padded, text)
	padded[len(padded)-1] = byte(len(text))
	for ; len(padded) > 0; padded = padded[8:] {
		word := binary.LittleEndian.Uint64(padded)
		v[3] ^= word
		v.mix(2)
		v[0] ^= word
	}

	v[2] ^= 0xff
	v.mix(4)
	return v[0] ^ v[1] ^ v[2] ^ v[3]
}

type sipState [4]uint64

func (v *sipState) mix(rounds int) {
	for range rounds {
		v[0] += v[1]
		v[2] += v[3]
		v[1] = bits.RotateLeft64(v[1], 13) ^ v[0]
		v[3] = bits.RotateLeft64(v[3], 16) ^ v[2]
		v[0] = bits.RotateLeft64(v[0], 32) + v[3]
		v[2] += v[1]
		v[1] = bits.RotateLeft64(v[1], 17) ^ v[2]
		v[3] = bits.RotateLeft64(v[3], 21) ^ v[0]
		v[2] = bits.RotateLeft64(v[2], 32)
	}
}
