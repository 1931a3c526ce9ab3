// The calls and fields of proto/quorate/v1 that the package uses. A test compares them with those files.
//
// Keys are strings. In a stream, requests and responses stay encoded, so that their callers do that work.

package quorate

const (
	readFollower = 2
	roleLeader   = 1
	effectNone   = 1
)

// method is a gRPC call. The ids of the cluster and of a write can differ between attempts, so the sender
// appends them to the encoded request.
type method struct {
	path         string
	clusterField uint64
	idField      uint64 // 0 for a read
	fitsStream   bool
	newCall      string // if nodes of 0.11.0 lack it: the field of the failure that the request then gets
	use          use    // any other than useSmall does not wait behind the limits of attempts in progress
}

var (
	methodStatus        = &method{path: "/quorate.v1.Cluster/Status", clusterField: 1}
	methodGet           = &method{path: "/quorate.v1.Kv/Get", clusterField: 3, fitsStream: true}
	methodBatchGet      = &method{path: "/quorate.v1.Kv/BatchGet", clusterField: 3, fitsStream: true}
	methodWrite         = &method{path: "/quorate.v1.Kv/Write", clusterField: 4, idField: 3, fitsStream: true}
	methodDeleteRange   = &method{path: "/quorate.v1.Kv/DeleteRange", clusterField: 4, idField: 3}
	methodScan          = &method{path: "/quorate.v1.Kv/Scan", clusterField: 8}
	methodCheckRanges   = &method{path: "/quorate.v1.Kv/CheckRanges", clusterField: 2, newCall: "check_ranges"}
	methodWatch         = &method{path: "/quorate.v1.Kv/Watch", clusterField: 7}
	methodKeyHistory    = &method{path: "/quorate.v1.Kv/KeyHistory", clusterField: 4}
	methodLocate        = &method{path: "/quorate.v1.Placement/Locate", clusterField: 2}
	methodListKeyspaces = &method{path: "/quorate.v1.Administration/ListKeyspaces", clusterField: 1}
	methodHealth        = &method{path: "/grpc.health.v1.Health/Check"}
	methodRequests      = &method{path: "/quorate.v1.Kv/Requests"}

	// The write of a lock waits behind no other request.
	methodLockWrite = methodWrite.apart(useLocks)
)

// apart returns the same call for a connection of its own use.
func (m method) apart(use use) *method {
	m.use = use
	m.fitsStream = false
	return &m
}

type freshness struct {
	MaxStalenessMs *uint32 `pb:"1"`
	After          *uint64 `pb:"2,fixed64"`
	At             *uint64 `pb:"3,fixed64"`
}

type answered struct {
	Shard     uint64 `pb:"1"`
	Replica   uint64 `pb:"2"`
	Role      uint32 `pb:"3"`
	Timestamp uint64 `pb:"4,fixed64"`
	AsOf      uint64 `pb:"5,fixed64"`
}

type versioned struct {
	Value     []byte `pb:"1"`
	Version   uint64 `pb:"2,fixed64"`
	TTLS      uint32 `pb:"3"`
	TTLLeftMs uint64 `pb:"4"`
}

type keyValue struct {
	Key     string `pb:"1"`
	Value   []byte `pb:"2"`
	Version uint64 `pb:"3,fixed64"`
	TTLS    uint32 `pb:"4"`
}

type keyVersion struct {
	Key     string `pb:"1"`
	Value   []byte `pb:"2"`
	Version uint64 `pb:"3,fixed64"`
	TTLS    uint32 `pb:"4"`
}

type keyRange struct {
	Start string `pb:"1"`
	End   string `pb:"2"`
}

type getRequest struct {
	Key       string     `pb:"1"`
	Read      uint32     `pb:"2"`
	Keyspace  string     `pb:"4"`
	Freshness *freshness `pb:"5"`
}

type getResponse struct {
	Found    *versioned `pb:"1"`
	Answered *answered  `pb:"2"`
}

type batchGetRequest struct {
	Keys        []string   `pb:"1"`
	Read        uint32     `pb:"2"`
	Keyspace    string     `pb:"4"`
	Freshness   *freshness `pb:"5"`
	DelayWrites bool       `pb:"6"`
	DelayID     uint64     `pb:"7"`
}

type batchGetItem struct {
	Found *versioned `pb:"1"`
}

type batchGetResponse struct {
	Items    []batchGetItem `pb:"1"`
	Answered []answered     `pb:"2"`
}

type readRange struct {
	Range *keyRange `pb:"1"`
	AsOf  uint64    `pb:"2,fixed64"`
}

type checkRangesRequest struct {
	Ranges     []readRange `pb:"1"`
	Keyspace   string      `pb:"3"`
	BeginDelay uint64      `pb:"4"`
	EndDelay   uint64      `pb:"5"`
}

type checkRangesResponse struct {
	Changed bool   `pb:"1"`
	Index   uint32 `pb:"2"`
}

type deleteRangeRequest struct {
	Range     *keyRange `pb:"1"`
	Limit     uint32    `pb:"2"`
	Keyspace  string    `pb:"5"`
	ResumeKey string    `pb:"6"`
}

type deleteRangeResponse struct {
	Deleted   uint32    `pb:"2"`
	ResumeKey string    `pb:"3"`
	Answered  *answered `pb:"4"`
}

type condition struct {
	Key         string    `pb:"1"`
	Version     *uint64   `pb:"2,fixed64"`
	Value       []byte    `pb:"3"`
	Exists      bool      `pb:"4"`
	NoOtherKeys *keyRange `pb:"5"`
	AtLeast     *int64    `pb:"6,sint64"`
	AtMost      *int64    `pb:"7,sint64"`
}

type operation struct {
	Put        *operationPut        `pb:"1"`
	Delete     *operationDelete     `pb:"2"`
	Add        *operationAdd        `pb:"3"`
	PutWithTTL *operationPutWithTTL `pb:"4"`
	AddWithTTL *operationAddWithTTL `pb:"5"`
}

type operationPut struct {
	Key   string `pb:"1"`
	Value []byte `pb:"2"`
}

type operationDelete struct {
	Key string `pb:"1"`
}

type operationAdd struct {
	Key    string `pb:"1"`
	Amount int64  `pb:"2,sint64"`
}

type operationPutWithTTL struct {
	Key   string `pb:"1"`
	Value []byte `pb:"2"`
	TTLS  uint32 `pb:"3"`
}

type operationAddWithTTL struct {
	Key    string `pb:"1"`
	Amount int64  `pb:"2,sint64"`
	TTLS   uint32 `pb:"3"`
}

type writeRequest struct {
	Conditions []condition `pb:"1"`
	Operations []operation `pb:"2"`
	Keyspace   string      `pb:"5"`
}

type writeResponse struct {
	Done            *writeResponseDone            `pb:"1"`
	ConditionFailed *writeResponseConditionFailed `pb:"2"`
	Answered        answered                      `pb:"3"`
	WaitedUs        uint64                        `pb:"4"`
}

type writeResponseDone struct {
	Version uint64  `pb:"1,fixed64"`
	Deleted uint32  `pb:"2"`
	Numbers []int64 `pb:"3,sint64"`
}

type writeResponseConditionFailed struct {
	Condition uint32 `pb:"1"`
	Actual    uint64 `pb:"2,fixed64"`
}

type scanRequest struct {
	Range      *keyRange  `pb:"1"`
	Limit      uint64     `pb:"3"`
	Reverse    bool       `pb:"4"`
	KeysOnly   bool       `pb:"5"`
	Read       uint32     `pb:"6"`
	AsOf       uint64     `pb:"7,fixed64"`
	LimitBytes uint64     `pb:"9"`
	OneCut     bool       `pb:"14"`
	Keyspace   string     `pb:"15"`
	ResumeKey  string     `pb:"16"`
	Border     string     `pb:"17"`
	Freshness  *freshness `pb:"18"`
	Moment     uint32     `pb:"19"`
}

// The values of scanRequest.Moment.
const (
	momentOne          = 1
	momentOneUpToLimit = 2
	momentPerShard     = 3
)

type scanResponse struct {
	Items        []keyValue `pb:"1"`
	Resume       *keyRange  `pb:"2"`
	AsOf         uint64     `pb:"3,fixed64"`
	Answered     *answered  `pb:"4"`
	ResumeAsOf   uint64     `pb:"5,fixed64"`
	Unordered    bool       `pb:"6"`
	ResumeKey    string     `pb:"7"`
	ResumeBorder string     `pb:"8"`
}

type watchRequest struct {
	Ranges     []keyRange `pb:"1"`
	Keyspace   string     `pb:"3"`
	Current    bool       `pb:"4"`
	After      uint64     `pb:"5,fixed64"`
	ProgressMs uint32     `pb:"6"`
}

type watchResponse struct {
	Changes  []keyVersion `pb:"1"`
	Resolved uint64       `pb:"2,fixed64"`
}

type keyHistoryRequest struct {
	Key      string `pb:"1"`
	Below    uint64 `pb:"2,fixed64"`
	Limit    uint32 `pb:"3"`
	Keyspace string `pb:"5"`
}

type keyHistoryResponse struct {
	Versions    []keyVersion `pb:"1"`
	Since       uint64       `pb:"2,fixed64"`
	ResumeBelow uint64       `pb:"3,fixed64"`
}

type requestBatch struct {
	Requests []numberedRequest `pb:"1"`
}

type numberedRequest struct {
	Number    uint64 `pb:"1"`
	TimeoutMs uint32 `pb:"2"`
	Get       []byte `pb:"4"`
	BatchGet  []byte `pb:"5"`
	Write     []byte `pb:"8"`
}

type answerBatch struct {
	Answers []numberedAnswer `pb:"1"`
	Closing bool             `pb:"2"`
}

type numberedAnswer struct {
	Number   uint64                 `pb:"1"`
	Failure  *numberedAnswerFailure `pb:"2"`
	Get      []byte                 `pb:"4"`
	BatchGet []byte                 `pb:"5"`
	Write    []byte                 `pb:"8"`
}

type numberedAnswerFailure struct {
	Message    string `pb:"2"`
	Details    []byte `pb:"3"`
	StreamFull bool   `pb:"4"`
}

type statusResponse struct {
	ClusterID []byte     `pb:"1"`
	Member    member     `pb:"2"`
	Ready     bool       `pb:"5"`
	Groups    []struct{} `pb:"7"` // only counted
	Members   []member   `pb:"8"`

	IsStandby       bool   `pb:"10"`
	SourceClusterID []byte `pb:"11"`
	IsDrill         bool   `pb:"12"`
}

type member struct {
	ID            uint64 `pb:"1"`
	ClientAddress string `pb:"5"`
}

type locateRequest struct {
	Key string `pb:"1"`
}

type locateResponse struct {
	Route shardRoute `pb:"1"`
}

type shardRoute struct {
	Shard  shardDescriptor `pb:"1"`
	Leader uint64          `pb:"2"` // a node, or 0 if unknown
}

type shardDescriptor struct {
	ID          uint64    `pb:"1"`
	Range       keyRange  `pb:"2"`
	ConfEpoch   uint64    `pb:"3"`
	BoundsEpoch uint64    `pb:"4"`
	Replicas    []replica `pb:"5"`
}

type replica struct {
	ID   uint64 `pb:"1"`
	Node uint64 `pb:"2"`
}

type listKeyspacesResponse struct {
	Keyspaces []keyspace `pb:"1"`
}

type keyspace struct {
	Name    string       `pb:"1"`
	Prefix  string       `pb:"2"`
	Hash    keyspaceHash `pb:"3"`
	Retired bool         `pb:"4"`
}

type keyspaceHash struct {
	Buckets uint32 `pb:"1"`
}

// The values of errorDetail.Retry.
const (
	retryHere      = 1
	retryElsewhere = 2
	retryNever     = 3
)

type errorDetail struct {
	Effect        uint32             `pb:"1"`
	RetryAfterMs  *uint64            `pb:"3"`
	Retry         uint32             `pb:"4"`
	Invalid       invalidError       `pb:"10"`
	Overloaded    overloadedError    `pb:"13"`
	TooLateToKnow tooLateToKnowError `pb:"18"`
	WrongCluster  wrongClusterError  `pb:"20"`
}

type invalidError struct {
	Field string `pb:"1"`
}

type overloadedError struct {
	Queue string `pb:"1"`
}

type wrongClusterError struct {
	Actual []byte `pb:"2"`
}

type tooLateToKnowError struct {
	BehindMs *uint64 `pb:"2"`
}

type googleStatus struct {
	Details []googleAny `pb:"3"`
}

type googleAny struct {
	TypeURL string `pb:"1"`
	Value   []byte `pb:"2"`
}

type googleErrorInfo struct {
	Reason string `pb:"1"`
}
