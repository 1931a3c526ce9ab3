// Makes the writes wait that have changed the reads of an earlier run of a transaction, so that the next one
// succeeds. No result depends on that, and the reads of the function report an outage.

package quorate

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"
)

// After this time, the nodes have ended a delay by themselves.
const delayEndMax = 250 * time.Millisecond

type delay struct {
	id     uint64
	keys   []string    // whose writes without a read wait
	ranges []readRange // in which all writes wait

	hadRanges bool // they were delayed, maybe only until the commit
	isDenied  bool // the user may not write the ranges
}

// failedToProtect reports whether a further run that takes so long would have no better chance.
func (d *delay) failedToProtect(took time.Duration) bool {
	return d.isDenied || d.hadRanges && took > delayEndMax
}

// delayWrites lets the run win against writes that never lose and never wait in a line. The delayed writes can
// take all permits of the client, so the requests of the run need none.
func (tx *Tx) delayWrites(lost *Tx) {
	hasRanges := lost.isReadOnly && len(lost.read.requested) > 0
	if !hasRanges && len(lost.read.entries) == 0 {
		return
	}
	ctx, cancel := tx.requestContext()
	defer cancel()

	tx.client = &Client{sender: tx.client.sender, keyspace: tx.client.keyspace, isUrgent: true}
	tx.delay.id = rand.Uint64() | 1

	// A conflict names only one key, but all that the run has read may be hot.
	keys := lost.read.namedKeys()
	if hasRanges && tx.maybeDelayRanges(ctx, lost.read.requested) {
		keys = slices.Clone(lost.read.asked)
	}
	if tx.delay.keys = keys[:min(len(keys), keysMax)]; len(keys) > 0 {
		read[struct{}](ctx, tx.client, methodBatchGet, tx.keyDelayRequest(true), nil, nil)
	}
}

// keyDelayRequest begins or ends the delay of keys. The values in its answer are not used, and a linearizable
// read would take a part of the time that the nodes give the run.
func (tx *Tx) keyDelayRequest(isOn bool) *batchGetRequest {
	return &batchGetRequest{Keys: tx.delay.keys, Read: readFollower, Keyspace: tx.client.keyspace, DelayWrites: isOn, DelayID: tx.delay.id}
}

func (tx *Tx) maybeDelayRanges(ctx context.Context, ranges []keyRange) bool {
	request := &checkRangesRequest{Keyspace: tx.client.keyspace, BeginDelay: tx.delay.id}
	for _, keys := range ranges {
		request.Ranges = append(request.Ranges, readRange{Range: &keys})
	}

	if _, err := read[struct{}](ctx, tx.client, methodCheckRanges, request, nil, nil); err != nil {
		tx.delay.isDenied = errors.Is(err, ErrDenied)
		return false
	}
	tx.delay.ranges = request.Ranges
	tx.delay.hadRanges = true
	return true
}

// endRangeDelay must precede a commit, which would wait for that delay too.
func (tx *Tx) endRangeDelay() {
	if len(tx.delay.ranges) > 0 {
		tx.sendEnd(methodCheckRanges, &checkRangesRequest{Ranges: tx.delay.ranges, Keyspace: tx.client.keyspace, EndDelay: tx.delay.id})
		tx.delay.ranges = nil
	}
}

// endDelay lets the delayed writes continue, whatever the result of the run is.
func (tx *Tx) endDelay() {
	tx.endRangeDelay()
	if len(tx.delay.keys) > 0 {
		tx.sendEnd(methodBatchGet, tx.keyDelayRequest(false))
		tx.delay.keys = nil
	}
}

func (tx *Tx) sendEnd(m *method, request any) {
	ctx, cancel := context.WithTimeout(tx.ctx, delayEndMax)
	defer cancel()
	read[struct{}](ctx, tx.client, m, request, nil, nil)
}
