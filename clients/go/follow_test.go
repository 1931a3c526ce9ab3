// Other clusters at the endpoints of a client.

package quorate

import (
	"encoding/hex"
	"strings"
	"testing"
	"time"
)

func TestClientFollowsOnlyAMajorityOfItsEndpointsOrItsPromotedStandby(t *testing.T) {
	cases := []struct {
		kind       nodeKind
		count      int // of four endpoints
		isFollowed bool
	}{
		{nodeOfOtherCluster, 2, false},
		{nodeOfOtherCluster, 3, true},
		{nodeOfStandby, 3, false},
		{nodeOfPromotedStandby, 1, true},
	}
	for _, c := range cases {
		for _, own := range []nodeKind{nodeStopped, nodeSilent, nodeCutOff} {
			onNetwork(t, 4, func(t *testing.T, db *Client, n *network) {
				learnCluster(db, n)
				n.set(own, n.addresses...)
				n.set(c.kind, n.addresses[4-c.count:]...)
				// A write that a silent node may have applied stays in its cluster.
				db.Put(t.Context(), "k", nil)
				for range 3 {
					if _, err := db.Put(t.Context(), "k", nil); (err == nil) != c.isFollowed {
						t.Fatalf("case %v, own nodes of kind %d: %v", c, own, err)
					}
					time.Sleep(time.Minute)
				}
			})
		}
	}
}

func TestIdleClientPassesAnotherClusterAtTheAddressOfItsNode(t *testing.T) {
	for _, required := range []string{"", "own"} {
		onNetwork(t, 3, func(t *testing.T, db *Client, n *network) {
			db.sender.routes.requiredCluster = []byte(required)
			learnCluster(db, n)
			n.set(nodeOfOtherCluster, "n0")
			for range 2 {
				equal(t, putsWithin(t, time.Second, db, n), "n1")
				time.Sleep(time.Minute)
			}
		})
	}
}

func TestClientLeavesAStandbyForItsSourceAndGoesBackForGoodAtThePromotion(t *testing.T) {
	onNetwork(t, 4, func(t *testing.T, db *Client, n *network) {
		clusterLater := func() string {
			time.Sleep(time.Minute)
			return string(db.sender.routes.identity().id)
		}
		n.set(nodeOfStandby, "n3")
		db.sender.routes.noteSuccess()
		db.sender.routes.follow("n3", nil, n.status("n3"))
		equal(t, clusterLater(), "own")

		n.set(nodeOfPromotedStandby, "n3")
		equal(t, clusterLater(), "standby")
		n.set(nodeStopped, "n3")
		is(t, errorOf(db.Put(t.Context(), "k", nil)), ErrUnavailable)
	})
}

func TestUncertainWriteIsNotRepeatedInAnotherCluster(t *testing.T) {
	onNetwork(t, 2, func(t *testing.T, db *Client, n *network) {
		learnCluster(db, n)
		n.set(nodeLosingAnswers, "n0")
		n.set(nodeOfPromotedStandby, "n1")
		unknown := is(t, errorOf(db.Add(t.Context(), "k", 1)), ErrUnknownOutcome)
		equal(t, is(t, errorOf(unknown.Resolve(t.Context())), ErrUnknownOutcome).Reason, "TOO_LATE_TO_KNOW")
		equal(t, len(n.served), 0)
		equal(t, putsWithin(t, time.Second, db, n), "n1")
	})
}

func TestWatchTellsItsClusterAndContinuesInNoOther(t *testing.T) {
	db := connect(t, Config{})
	watch := must(db.Watch(t.Context(), Key("position")))
	saved := must(watch.next())
	equal(t, saved.Cluster, hex.EncodeToString(db.sender.routes.identity().id))

	is(t, errorOf(db.Watch(t.Context(), Key("position"), After(saved.Version), InCluster(saved.Cluster))), nil)
	other := InCluster(strings.Repeat("7", 32))
	is(t, errorOf(db.Watch(t.Context(), Key("position"), After(saved.Version), other)), ErrHistoryLost)
	equal(t, must(must(db.Watch(t.Context(), Key("position"), After(saved.Version), other, Current())).next()).Kind, EventReset)
}
