openapi: 3.0.3
info:
  title: Quorate
  version: "0.11.0"
  description: >-
    Keys over HTTP, on the port of `--listen-api`. Keys and values are bytes: percent-encoded in a URL, and in JSON either text
    or, in a field that ends with `_base64`, base64. Unknown parameters and fields are refused. A read takes at most one of
    `follower`, `max_staleness_ms`, `after` and `at`.
  license: { name: Apache-2.0 OR MIT }
servers:
  - url: http://127.0.0.1:7404
# Without TLS there are no credentials. With TLS, a client certificate can replace the token.
security:
  - {}
  - token: []
paths:
  /v1/keys/{key}:
    parameters:
      - { name: key, in: path, required: true, schema: { type: string, minLength: 1, maxLength: 2048 },
          description: "1 to 2,048 bytes. Slashes need no encoding." }
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/cluster"
      - $ref: "#/components/parameters/timeout_ms"
    get:
      operationId: get
      summary: Read a value
      parameters: &get_parameters
        - $ref: "#/components/parameters/follower"
        - $ref: "#/components/parameters/max_staleness_ms"
        - $ref: "#/components/parameters/after"
        - $ref: "#/components/parameters/at"
      responses: &get_responses
        "200":
          description: The bytes of the value.
          headers:
            ETag: { $ref: "#/components/headers/ETag" }
            Quorate-As-Of: { description: The timestamp of the read., required: true, schema: { $ref: "#/components/schemas/Timestamp" } }
            Quorate-Ttl-Left-Ms: { description: An estimate of the time until the key expires., schema: { type: integer } }
          content:
            application/octet-stream: { schema: { type: string, format: binary } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "409": { $ref: "#/components/responses/409" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
    put:
      operationId: put
      summary: Store a value
      parameters: &put_parameters
        - { name: ttl_s, in: query, schema: { $ref: "#/components/schemas/Ttl" } }
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody: &put_body
        description: The bytes of the value, up to 1 MiB. The content type is not stored.
        content:
          application/octet-stream: { schema: { type: string, format: binary } }
      responses: &put_responses
        "200":
          description: The write was applied, and is durable.
          headers:
            ETag: { $ref: "#/components/headers/ETag" }
          content:
            application/json: { schema: { $ref: "#/components/schemas/Written" } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "408": { $ref: "#/components/responses/408" }
        "409": { $ref: "#/components/responses/409" }
        "412": { $ref: "#/components/responses/412" }
        "413": { $ref: "#/components/responses/413" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
        "507": { $ref: "#/components/responses/507" }
    delete:
      operationId: delete
      summary: Delete a key. This succeeds also if the key does not exist
      parameters: &delete_parameters
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfNoneMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
      responses: &delete_responses
        "200":
          description: The write was applied, and is durable.
          content:
            application/json: { schema: { $ref: "#/components/schemas/Written" } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "408": { $ref: "#/components/responses/408" }
        "409": { $ref: "#/components/responses/409" }
        "412": { $ref: "#/components/responses/412" }
        "413": { $ref: "#/components/responses/413" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
        "507": { $ref: "#/components/responses/507" }
  /v1/keys:
    description: The same requests with the key in a parameter, which clients and proxies do not change.
    parameters:
      - { name: key, in: query, required: true, schema: { type: string, minLength: 1, maxLength: 2048 },
          description: "1 to 2,048 bytes." }
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/cluster"
      - $ref: "#/components/parameters/timeout_ms"
    get:
      operationId: getByParameter
      summary: Read a value
      parameters: *get_parameters
      responses: *get_responses
    put:
      operationId: putByParameter
      summary: Store a value
      parameters: *put_parameters
      requestBody: *put_body
      responses: *put_responses
    delete:
      operationId: deleteByParameter
      summary: Delete a key. This succeeds also if the key does not exist
      parameters: *delete_parameters
      responses: *delete_responses
  /v1/write:
    post:
      operationId: write
      summary: Apply several changes together, in any shards, if all conditions hold
      parameters:
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/cluster"
        - $ref: "#/components/parameters/timeout_ms"
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody:
        description: Up to 8 MiB of UTF-8, with up to 4 MiB of keys and values. Each key can be changed once.
        required: true
        content:
          application/json: { schema: { $ref: "#/components/schemas/Write" } }
      responses:
        "200":
          description: The write was applied, and is durable.
          content:
            application/json: { schema: { $ref: "#/components/schemas/Written" } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "408": { $ref: "#/components/responses/408" }
        "409": { $ref: "#/components/responses/409" }
        "412": { $ref: "#/components/responses/412" }
        "413": { $ref: "#/components/responses/413" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
        "507": { $ref: "#/components/responses/507" }
  /v1/scan:
    get:
      operationId: scan
      summary: List keys in order; in a hash keyspace, bucket by bucket
      parameters:
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/cluster"
        - $ref: "#/components/parameters/timeout_ms"
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - $ref: "#/components/parameters/follower"
        - $ref: "#/components/parameters/max_staleness_ms"
        - $ref: "#/components/parameters/after"
        - $ref: "#/components/parameters/at"
        - { name: limit, in: query, schema: { type: integer, minimum: 1, maximum: 1000, default: 1000 },
            description: "Most keys in this answer. It also ends after about 1 MiB." }
        - { name: reverse, in: query, schema: { type: boolean, default: false } }
        - { name: keys_only, in: query, schema: { type: boolean, default: false } }
        - { name: cursor, in: query, schema: { type: string },
            description: "The field `next` of the last answer. Repeat the other parameters." }
        - { name: fresh, in: query, schema: { type: boolean, default: false },
            description: "Reads the keys behind the cursor as they are now, and not at the moment of the last answer. Shards beyond the limit are then not asked." }
        - { name: per_shard, in: query, schema: { type: boolean, default: false },
            description: "Reads each shard at its own moment. The scan can then see a part of a write to several shards." }
      responses:
        "200":
          description: Some keys. A linearizable scan reads all shards at one moment, also over several answers.
          content:
            application/json:
              schema:
                type: object
                required: [items, next]
                additionalProperties: false
                properties:
                  items: { type: array, items: { $ref: "#/components/schemas/Item" } }
                  next: { type: string, nullable: true, description: "The cursor for further keys; null at the end." }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "409": { $ref: "#/components/responses/409" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
  /v1/watch:
    get:
      operationId: watch
      summary: Receive the changes of keys as they happen
      parameters:
        - $ref: "#/components/parameters/keyspace"
        - $ref: "#/components/parameters/cluster"
        - $ref: "#/components/parameters/timeout_ms"
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/start"
        - $ref: "#/components/parameters/end"
        - $ref: "#/components/parameters/after"
        - { name: key, in: query, schema: { type: string, minLength: 1 }, description: One key instead of a range. }
        - { name: current, in: query, schema: { type: boolean, default: false }, description: First send the current keys. }
        - { name: progress_ms, in: query, schema: { type: integer, minimum: 100, maximum: 4294967295, default: 60000 },
            description: How often `resolved` rises if some shards have no writes. }
      responses:
        "200":
          description: >-
            One JSON object in each line: an `Item`, or an object with the timestamp `resolved`, up to which all changes were
            sent. After 15 s without a line, the last `resolved` is repeated. The last line can be an `Error`.
          headers:
            Quorate-Cluster: { description: The id to send as `cluster` when the watch is continued., required: true, schema: { type: string } }
          content:
            application/x-ndjson: { schema: { type: string, format: binary } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "409": { $ref: "#/components/responses/409" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
  /v1/history/{key}:
    parameters:
      - { name: key, in: path, required: true, schema: { type: string, minLength: 1, maxLength: 2048 },
          description: "1 to 2,048 bytes. Slashes need no encoding." }
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/cluster"
      - $ref: "#/components/parameters/timeout_ms"
    get:
      operationId: history
      summary: List the versions of a key, the newest first
      parameters: &history_parameters
        - { name: limit, in: query, schema: { type: integer, minimum: 1, maximum: 4294967295 },
            description: "Most versions in this answer. It also ends after about 10,000 versions or 2 MiB." }
        - { name: below, in: query, schema: { type: string, pattern: "^[1-9][0-9]{0,19}$" },
            description: "Only versions below this one: the field `next` of the last answer." }
      responses: &history_responses
        "200":
          description: >-
            The versions of the last 10 minutes, and the value before them; none for an unknown key. An expiry is a deletion.
            This answer and those before it have all versions from the timestamp `since` on.
          content:
            application/json:
              schema:
                type: object
                required: [next, since, versions]
                additionalProperties: false
                properties:
                  next: { type: string, nullable: true, description: "Send it as `below` for earlier versions; null at the end." }
                  since: { $ref: "#/components/schemas/Timestamp" }
                  versions: { type: array, items: { $ref: "#/components/schemas/Item" } }
        "400": { $ref: "#/components/responses/400" }
        "401": { $ref: "#/components/responses/401" }
        "403": { $ref: "#/components/responses/403" }
        "404": { $ref: "#/components/responses/404" }
        "409": { $ref: "#/components/responses/409" }
        "429": { $ref: "#/components/responses/429" }
        "500": { $ref: "#/components/responses/500" }
        "503": { $ref: "#/components/responses/503" }
        "504": { $ref: "#/components/responses/504" }
  /v1/history:
    description: The same request with the key in a parameter, which clients and proxies do not change.
    parameters:
      - { name: key, in: query, required: true, schema: { type: string, minLength: 1, maxLength: 2048 },
          description: "1 to 2,048 bytes." }
      - $ref: "#/components/parameters/keyspace"
      - $ref: "#/components/parameters/cluster"
      - $ref: "#/components/parameters/timeout_ms"
    get:
      operationId: historyByParameter
      summary: List the versions of a key, the newest first
      parameters: *history_parameters
      responses: *history_responses
components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: "The token of a user, only with TLS." }
  headers:
    ETag: { description: "The version of the key, in quotes.", required: true, schema: { type: string } }
  parameters:
    keyspace:
      { name: keyspace, in: query, schema: { type: string, pattern: "^[a-z0-9._-]{1,64}$" },
        description: "The keyspace of the keys. Default: none." }
    cluster:
      { name: cluster, in: query, schema: { type: string, pattern: "^[0-9a-f]{32}$" },
        description: "The expected cluster id, as in the header Quorate-Cluster of each successful answer. Default: not checked." }
    timeout_ms:
      { name: timeout_ms, in: query, schema: { type: integer, minimum: 1, maximum: 3600000 },
        description: "Time limit of the request. Default: 10,000. A watch ends after this time, by default never." }
    follower:
      { name: follower, in: query, schema: { type: boolean, default: false },
        description: "Read what the node has applied, of any age. Default: linearizable." }
    max_staleness_ms:
      { name: max_staleness_ms, in: query, schema: { type: integer, minimum: 0, maximum: 4294967295 },
        description: "Read every write that was acknowledged this long ago." }
    after:
      { name: after, in: query, schema: { $ref: "#/components/schemas/Timestamp" },
        description: "Read every write up to this version. A watch begins after this resolved timestamp." }
    at:
      { name: at, in: query, schema: { $ref: "#/components/schemas/Timestamp" },
        description: "Read the keys as they were at this timestamp, within the history." }
    prefix:
      { name: prefix, in: query, schema: { type: string },
        description: "The keys that begin with these bytes. Not with start or end." }
    start:
      { name: start, in: query, schema: { type: string },
        description: "The first key of the range." }
    end:
      { name: end, in: query, schema: { type: string },
        description: "The end of the range; this key is not included." }
    IfMatch:
      { name: If-Match, in: header, schema: { type: string, pattern: '^("[0-9]{1,20}"|[0-9]{1,20}|\*)$' },
        description: "Write only if the key has this version, as in ETag. With *, only if it exists." }
    IfNoneMatch:
      { name: If-None-Match, in: header, schema: { type: string, enum: ["*"] },
        description: "Write only if the key does not exist." }
    IdempotencyKey:
      { name: Idempotency-Key, in: header, schema: { type: string, pattern: "^[0-9a-f]{8}-?[0-9a-f]{4}-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$" },
        description: "A UUID of version 7 with the time of the first attempt. Each write needs a new one, and is then applied at most once." }
  responses:
    "400":
      description: The request is invalid.
      content: &error
        application/json: { schema: { $ref: "#/components/schemas/Error" } }
    "401":
      description: The caller is not known.
      content: *error
    "403":
      description: The caller lacks a right, is a web page that writes or has another origin, or uses a host name that the node does not allow.
      content: *error
    "404":
      description: The key, the keyspace or the path does not exist.
      content: *error
    "408":
      description: The body did not arrive within 30 s.
      content: *error
    "409":
      description: Wrong cluster, a value that is no number, or an Idempotency-Key that is too old.
      content: *error
    "412":
      description: A condition does not hold. Without an Idempotency-Key, the cause can be an earlier attempt of the same write.
      content: *error
    "413":
      description: The body is too large.
      content: *error
    "429":
      description: The node is overloaded, or the caller has reached its limit.
      headers: &retry
        Retry-After: { description: "`retry_after_ms`, rounded up to seconds.", schema: { type: integer } }
      content: *error
    "500":
      description: An internal error.
      content: *error
    "503":
      description: The shard cannot answer now.
      headers: *retry
      content: *error
    "504":
      description: The time is over. A write may have been applied.
      headers: *retry
      content: *error
    "507":
      description: The disk or the keyspace is full.
      content: *error
  schemas:
    Timestamp:
      description: A version or a moment. It is a string, because many parsers round numbers of 64 bits.
      type: string
      pattern: "^[0-9]{1,20}$"
    Ttl:
      description: Seconds after which the key is deleted, unless it is written again.
      type: integer
      minimum: 1
      maximum: 4294967295
    Write:
      type: object
      required: [operations]
      additionalProperties: false
      properties:
        conditions:
          description: Up to 1,000 conditions on keys, and up to 16 on ranges.
          type: array
          maxItems: 1016
          items: { oneOf: [{ $ref: "#/components/schemas/Condition" }, { $ref: "#/components/schemas/RangeCondition" }] }
        operations: { type: array, minItems: 1, maxItems: 1000, items: { $ref: "#/components/schemas/Operation" } }
    Operation:
      type: object
      minProperties: 1
      maxProperties: 1
      additionalProperties: false
      properties:
        put: { $ref: "#/components/schemas/Put" }
        delete: { $ref: "#/components/schemas/Delete" }
        add: { $ref: "#/components/schemas/Add" }
    Condition:
      description: The key has this version or this value, or exists or not.
      type: object
      additionalProperties: false
      allOf:
        - { oneOf: [{ required: [key] }, { required: [key_base64] }] }
        - { oneOf: [{ required: [version] }, { required: [value] }, { required: [value_base64] }, { required: [exists] }] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        value: { type: string }
        value_base64: { type: string, format: byte }
        version: { $ref: "#/components/schemas/Timestamp" }
        exists: { type: boolean }
    RangeCondition:
      description: >-
        The range has no key except those that other conditions of the write name. Give a prefix, or one or both of start
        and end; each as text or as base64. Needs the right to read the whole range. Not for hash keyspaces or keys of etcd
        clients. If it fails, the `version` of the error is that of another key in the range.
      type: object
      additionalProperties: false
      required: [no_other_keys]
      minProperties: 2
      maxProperties: 3
      properties:
        prefix: { type: string }
        prefix_base64: { type: string, format: byte }
        start: { type: string, description: The first key of the range. }
        start_base64: { type: string, format: byte }
        end: { type: string, description: The end of the range; this key is not included. }
        end_base64: { type: string, format: byte }
        no_other_keys: { type: boolean, enum: [true] }
    Put:
      description: Stores a value.
      type: object
      additionalProperties: false
      allOf:
        - { oneOf: [{ required: [key] }, { required: [key_base64] }] }
        - { oneOf: [{ required: [value] }, { required: [value_base64] }] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        value: { type: string }
        value_base64: { type: string, format: byte }
        ttl_s: { $ref: "#/components/schemas/Ttl" }
    Delete:
      description: Deletes a key.
      type: object
      additionalProperties: false
      allOf:
        - { oneOf: [{ required: [key] }, { required: [key_base64] }] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
    Add:
      description: Adds to a number in decimal text. An absent key counts as 0. Only a new counter gets `ttl_s`. `at_least` and `at_most` limit the sum.
      type: object
      additionalProperties: false
      allOf:
        - { oneOf: [{ required: [key] }, { required: [key_base64] }] }
        - { required: [amount] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        amount: { $ref: "#/components/schemas/Number" }
        at_least: { $ref: "#/components/schemas/Number" }
        at_most: { $ref: "#/components/schemas/Number" }
        ttl_s: { $ref: "#/components/schemas/Ttl" }
    Number:
      oneOf: [{ type: integer, format: int64 }, { type: string, pattern: "^-?[0-9]{1,19}$" }]
    Item:
      description: A version of a key. In a watch or a history, `deleted` can replace the value.
      type: object
      additionalProperties: false
      allOf:
        - { oneOf: [{ required: [key] }, { required: [key_base64] }] }
        - { required: [version] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        value: { type: string }
        value_base64: { type: string, format: byte }
        version: { $ref: "#/components/schemas/Timestamp" }
        deleted: { type: boolean }
        ttl_s: { $ref: "#/components/schemas/Ttl" }
    Written:
      description: The version is "0" if nothing had to be changed.
      type: object
      additionalProperties: false
      allOf:
        - { required: [version, deleted, request_id] }
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        version: { $ref: "#/components/schemas/Timestamp" }
        deleted: { type: integer, description: How many existing keys were deleted. }
        numbers: { type: array, items: { type: string }, description: "The results of all additions, in their order." }
        request_id: { type: string }
    Error:
      description: What went wrong, whether this request can have changed something, and what to do.
      type: object
      additionalProperties: false
      allOf:
        - { required: [error, kind, effect, retry] }
      properties:
        error: { type: string }
        kind: { type: string, description: "For example INVALID, CONDITION_FAILED or UNKNOWN_OUTCOME." }
        effect: { type: string, enum: [none, unknown] }
        retry: { type: string, enum: [later, same_request_id, after_change] }
        retry_after_ms: { type: integer }
        retry_at:
          description: >-
            Set with `retry_after_ms`. `here`: repeat at this node after that time. `elsewhere`: repeat at another node at once,
            and wait only when all nodes have been tried.
          type: string
          enum: [here, elsewhere]
        history_lost: { type: boolean, description: "Set if the request needs versions that are no longer kept." }
        request_id: { type: string, description: The Idempotency-Key with which to repeat a write whose effect is unknown. }
        condition: { type: integer, description: "The index of the condition that does not hold, from 0. Bounds follow the conditions." }
        out_of_bounds: { type: string, description: The key whose bound does not hold. }
        out_of_bounds_base64: { type: string, format: byte }
        version: { $ref: "#/components/schemas/Timestamp" }
