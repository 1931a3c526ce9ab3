// Ties a position, such as that of a watch or a scan, to the cluster in which it was read.

package quorate

import "bytes"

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

// try makes an attempt with the id that it passes to send. Another cluster causes a loss of history, and clears
// the pin.
func (p *clusterPin) try(r *routes, address string, send func(cluster []byte) *failure) *failure {
	id := p.id
	if id == nil {
		id = r.likelyCluster()
	}

	f := send(id)
	if f != nil && f.reason == "WRONG_CLUSTER" && r.accepts(address, f.actualCluster) {
		if p.id != nil {
			p.id = nil
			return &failure{reason: "INVALID", field: "after", message: address + " belongs to another cluster now, as after a restore"}
		}
		id = f.actualCluster
		f = send(id)
	}
	if f == nil {
		p.id = id
	}
	return f
}
