package quorate

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestCommitThatHasWaitedMakesRunsWaitByAgeUntilPlacesExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, began, ctx := newRunPlaces(), time.Now(), t.Context()
		held := []*runPlace{all.join(began), all.join(began), all.join(began), all.join(began)}
		held[0].load = loadHigh
		all.leave(held[0])
		held[0] = all.join(began)

		younger, older := all.join(began.Add(time.Second)), all.join(began)
		all.leave(held[0])
		equal(t, all.wait(ctx, ctx, older, began.Add(time.Second)) == nil, true)
		equal(t, all.wait(ctx, ctx, younger, began.Add(time.Second)), failureNoPermit)
		equal(t, all.wait(ctx, ctx, younger, began.Add(10*time.Second)) == nil, true)
		equal(t, time.Since(began), functionHoldMax)
		equal(t, all.limit > placesMin && all.limit < 5, true)

		all.leave(younger)
		equal(t, all.limit, float64(placesMax))
	})
}
