// Reports that watches reach no node. They keep trying, so their readers could not tell this from a quiet cluster.

package quorate

import (
	"log/slog"
	"sync"
	"time"
)

const outageLogInterval = time.Minute

// noLogger stands for a Config without a Logger.
var noLogger = slog.New(slog.DiscardHandler)

// outageLog is shared by the watches of a client, which can be thousands.
type outageLog struct {
	mu         sync.Mutex
	reportedAt time.Time // zero outside of an outage
}

// report uses the default logger if the client has none.
func (o *outageLog) report(log *slog.Logger, cause *failure) {
	if !o.takeTurn() {
		return
	}
	if log == noLogger {
		log = slog.Default()
	}
	log.Warn("quorate: watch reaches no node that serves it; still trying", "reason", cause.reason, "message", cause.message)
}

func (o *outageLog) takeTurn() bool {
	o.mu.Lock()
	defer o.mu.Unlock()

	if !o.reportedAt.IsZero() && time.Since(o.reportedAt) < outageLogInterval {
		return false
	}
	o.reportedAt = time.Now()
	return true
}

func (o *outageLog) end() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reportedAt = time.Time{}
}
