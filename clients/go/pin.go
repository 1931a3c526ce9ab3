// Ties a position, such as that of a watch or a scan, to the cluster in which it was read.

package quorate

import (
	"bytes"
	"context"
)

// No cluster has this id, so a node answers it with its own.
var unknownCluster = bytes.Repeat([]byte{0xff}, 16)

// clusterPin has the cluster of a position. A restored or promoted cluster would accept its timestamps, and
// silently leave out keys or deletions.
//
// Answers do not name their cluster, and other requests can change the routes at any time. So even the first
// request names a cluster, and its success proves that id.
type clusterPin struct {
	id []byte // nil until an attempt has succeeded
}

// try makes an attempt with the id that it passes to send. If the client follows another cluster, that is a loss of
// history, and clears the pin.
func (p *clusterPin) try(ctx context.Context, s *sender, address string, send func(cluster []byte) *failure) *failure {
	id := p.id
	if id == nil {
		id = s.routes.likelyCluster()
	}

	id, f := s.attemptIn(ctx, address, id, p.id != nil, send)
	if f == nil {
		p.id = id
	} else if f.isClusterReplaced {
		p.id = nil
	}
	return f
}
