package quorate

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestCommitThatHasWaitedMakesRunsWaitByAgeUntilPlacesExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, began, ctx := newRunPlaces(), time.Now(), t.Context()
		join := func(began time.Time) *runPlace { return all.join(began, time.Time{}) }
		held := []*runPlace{join(began), join(began), join(began), join(began)}
		held[0].load = loadHigh
		all.leave(held[0])
		held[0] = join(began)

		younger, older := join(began.Add(time.Second)), join(began)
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

func TestStarvingRunLowersALimitThatIsBelowTheMaximum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limitAfter := func(limit float64, pause time.Duration, others int) float64 {
			all, began := newRunPlaces(), time.Now()
			for range others {
				all.join(began, time.Time{})
			}
			all.limit = limit
			time.Sleep(pause)
			all.leave(all.join(began, began))
			return all.limit
		}
		equal(t, limitAfter(30, time.Second, 19), 16.0)
		equal(t, limitAfter(30, starvingAfter, 19), 30.0)
		equal(t, limitAfter(placesMax, time.Second, 19), float64(placesMax))
		equal(t, limitAfter(30, time.Second, 1), 8.0)
		equal(t, limitAfter(5, time.Second, 1), 5.0)
	})
}
