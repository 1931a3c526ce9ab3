// How a new client chooses its cluster, with the cases of ../choices.txt, which all libraries share.

package quorate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// choiceCase has the endpoints of a case. Their addresses are their indexes.
type choiceCase struct {
	script
	began time.Time

	caseMu    sync.Mutex
	endpoints []string
	served    []string
}

func onChoiceCase(t *testing.T, endpoints string, test func(*testing.T, *Client, *choiceCase)) {
	synctest.Test(t, func(t *testing.T) {
		s := &choiceCase{began: time.Now(), endpoints: strings.Split(strings.TrimSpace(endpoints), ", ")}
		var addresses []string
		var required []byte
		for index, endpoint := range s.endpoints {
			addresses = append(addresses, strconv.Itoa(index))
			if strings.HasSuffix(endpoint, "required") {
				required = []byte(nameOf(endpoint))
			}
		}

		db := &Client{sender: newSender(s, newRoutes(addresses, required), 10*time.Second, noLogger)}
		defer db.Close()
		test(t, db, s)
	})
}

func nameOf(endpoint string) string {
	return strings.Fields(endpoint)[0]
}

func (s *choiceCase) set(index int, endpoint string) {
	s.caseMu.Lock()
	defer s.caseMu.Unlock()
	s.endpoints[index] = endpoint
}

func (s *choiceCase) describe(address string) (endpoint string, status *statusResponse) {
	s.caseMu.Lock()
	defer s.caseMu.Unlock()

	endpoint = s.endpoints[must(strconv.Atoi(address))]
	name := nameOf(endpoint)
	source := map[string]string{"standby": "source", "promoted": "source", "second": "promoted", "foreign": "unlisted"}[name]
	status = &statusResponse{ClusterID: []byte(name), Ready: true, SourceClusterID: []byte(source)}
	status.IsStandby, status.IsDrill = name == "standby", name == "drill" || strings.Contains(endpoint, "drilled")
	if status.IsDrill {
		status.IsStandby, status.SourceClusterID = false, nil
	}

	for index, other := range s.endpoints {
		if nameOf(other) == name || name == "source" && nameOf(other) == "stray" {
			status.Members = append(status.Members, member{ClientAddress: strconv.Itoa(index)})
		}
	}
	if name == "foreign" {
		status.Members = append(status.Members, member{ClientAddress: "8"}, member{ClientAddress: "9"})
	}
	return endpoint, status
}

func (s *choiceCase) call(ctx context.Context, address string, m *method, request []byte) ([][]byte, *failure) {
	endpoint, status := s.describe(address)
	var ids writeIDs
	decode(request, &ids)

	switch {
	case strings.Contains(endpoint, "down"):
		return nil, notSent(address, syscall.ECONNREFUSED)
	case strings.Contains(endpoint, "silent"):
		<-ctx.Done()
		return nil, noAnswer(address, ctx.Err())
	case m == methodStatus:
		if time.Sleep(10 * time.Millisecond); strings.Contains(endpoint, "slow") {
			time.Sleep(90 * time.Millisecond)
		} else if strings.Contains(endpoint, "late") {
			time.Sleep(390 * time.Millisecond)
		}
		return [][]byte{encode(status)}, nil
	case m == methodGet:
		return [][]byte{encode(&getResponse{Found: &versioned{Value: status.ClusterID}, Answered: &answered{}})}, nil
	case ids.Cluster != string(status.ClusterID):
		return nil, &failure{reason: "WRONG_CLUSTER", isFromNode: true, actualCluster: status.ClusterID}
	}

	s.caseMu.Lock()
	defer s.caseMu.Unlock()
	s.served = append(s.served, fmt.Sprintf("%s after %d ms", status.ClusterID, time.Since(s.began).Milliseconds()))
	return [][]byte{encode(done)}, nil
}

func (s *choiceCase) probe(ctx context.Context, address string, _ bool) probeResult {
	messages, f := s.call(ctx, address, methodStatus, nil)
	return statusResult(address, messages, f)
}

func TestNewClientChoosesTheClusterThatAllLibrariesDo(t *testing.T) {
	for line := range strings.Lines(string(must(os.ReadFile("../choices.txt")))) {
		endpoints, expected, isCase := strings.Cut(strings.TrimSpace(line), " -> ")
		if !isCase || strings.HasPrefix(line, "#") {
			continue
		}
		onChoiceCase(t, endpoints, func(t *testing.T, db *Client, s *choiceCase) {
			_, err := db.Put(t.Context(), "k", nil)
			if errors.Is(err, ErrInvalid) {
				s.served = append(s.served, "invalid")
			} else if errors.Is(err, ErrUnavailable) {
				s.served = append(s.served, "unavailable")
			}
			equal(t, endpoints+strings.Join(s.served, ", "), endpoints+expected)
		})
	}
}

func TestClientThatBeginsAtAStandbyWritesNothingThereAfterADrillAndFindsTheSource(t *testing.T) {
	onChoiceCase(t, "standby, standby, source down", func(t *testing.T, db *Client, s *choiceCase) {
		clusterOfRead := func() string { return string(must(db.Get(t.Context(), "k", Follower())).Value) }
		equal(t, clusterOfRead(), "standby")

		s.set(0, "standby drilled")
		s.set(1, "standby drilled")
		says(t, errorOf(db.Put(t.Context(), "k", nil)), "promoted in a drill")
		is(t, errorOf(db.Get(t.Context(), "k")), ErrUnavailable)

		s.set(2, "source")
		time.Sleep(time.Minute)
		equal(t, clusterOfRead(), "source")
	})
}

func TestRunningClientDoesNotFollowASourceThatStartsEmpty(t *testing.T) {
	for endpoints, last := range map[string]string{
		"source, source, source, promoted":             "promoted",
		"source, source, source, promoted down":        "promoted late",
		"source down, source down, source down, other": "other late",
	} {
		onChoiceCase(t, endpoints, func(t *testing.T, db *Client, s *choiceCase) {
			must(db.Put(t.Context(), "k", nil))
			for index, endpoint := range []string{"empty", "empty", "empty", last} {
				s.set(index, endpoint)
			}
			for range 2 {
				must(db.Put(t.Context(), "k", nil))
				equal(t, string(db.sender.routes.identity().id), nameOf(last))
				time.Sleep(time.Minute)
			}
		})
	}
}

func TestRunningClientWaitsForItsPromotedClusterBesideAnUnrelatedOne(t *testing.T) {
	onChoiceCase(t, "other, other, other, promoted", func(t *testing.T, db *Client, s *choiceCase) {
		must(db.Put(t.Context(), "k", nil))
		s.set(3, "promoted down")
		is(t, errorOf(db.Put(t.Context(), "k", nil)), ErrUnavailable)
	})
}

func TestRunningClientDoesNotFollowADrillThatHasMostOfItsEndpoints(t *testing.T) {
	onChoiceCase(t, "drill, drill, source", func(t *testing.T, db *Client, s *choiceCase) {
		must(db.Put(t.Context(), "k", nil))
		s.set(2, "source down")
		is(t, errorOf(db.Put(t.Context(), "k", nil)), ErrUnavailable)
	})
}
