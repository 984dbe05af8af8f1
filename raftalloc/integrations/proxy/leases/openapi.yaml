openapi: 3.1.0
info:
  title: raftalloc leases
  version: ""
  description: >-
    Hold resources under a lease. Any call may go to any proxy. Times in replies are seconds, and
    IDs and fencing tokens are integers below 2^53.
security: [{token: []}]
paths:
  /-/allocations:
    post:
      operationId: acquire
      summary: Request resources.
      description: The status is 201 if they are granted, 202 if the request waits, and 409 if it is refused.
      parameters:
        - name: Idempotency-Key
          in: header
          description: A random value. Repeating it within 10 minutes returns the same allocation.
          schema: {type: string, maxLength: 256}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/Request"}}}
      responses:
        "201":
          description: The caller holds the resources.
          headers: &location
            Location: {description: The path of the allocation., required: true, schema: {type: string}}
          content: {application/json: {schema: {$ref: "#/components/schemas/Grant"}}}
        "202":
          description: The request is in the queue. Renew it at once.
          headers: *location
          content: {application/json: {schema: {$ref: "#/components/schemas/Waiting"}}}
        "409": {$ref: "#/components/responses/Refused"}
        "410": {$ref: "#/components/responses/Ended"}
        <<: &errors
          "400": {$ref: "#/components/responses/Invalid"}
          "401": {$ref: "#/components/responses/Denied"}
          "403": {$ref: "#/components/responses/Denied"}
          "408": {$ref: "#/components/responses/Retryable"}
          "413": {$ref: "#/components/responses/Invalid"}
          "429": {$ref: "#/components/responses/Retryable"}
          "503": {$ref: "#/components/responses/Retryable"}
    get:
      operationId: list
      summary: List the allocations and pending requests of the caller's principal, without renewing them.
      description: >-
        Each of the `allocations` has its `id`, `state`, `agent`, `quota`, `workflow` and `resources`. The
        state stays `granted` after a notice.
      responses:
        "200":
          description: All of them, in the order of their IDs.
          content: {application/json: {schema: {$ref: "#/components/schemas/Listing"}}}
        <<: *errors
  /-/allocations/{id}:
    parameters: &id
      - {name: id, in: path, required: true, schema: {$ref: "#/components/schemas/Id"}}
    get:
      operationId: read
      summary: Read an allocation without renewing it.
      responses: &state
        "200": {$ref: "#/components/responses/Grant"}
        "202": {$ref: "#/components/responses/Waiting"}
        "404": {$ref: "#/components/responses/Unknown"}
        "410": {$ref: "#/components/responses/Ended"}
        <<: *errors
    delete:
      operationId: release
      summary: Cancel or release, whichever applies. It returns 204, also when repeated.
      responses:
        "204": {description: "The allocation has ended, now or earlier."}
        "404": {$ref: "#/components/responses/Unknown"}
        <<: *errors
  /-/allocations/{id}/renew:
    parameters: *id
    post:
      operationId: renew
      summary: Keep the lease (200), or the place in the queue (202).
      description: A waiter's call returns at its grant, or after a third of its lease or 10 seconds.
      responses:
        "409": {$ref: "#/components/responses/Refused"}
        <<: *state
  /-/status:
    get:
      operationId: status
      summary: Show the caller's quotas, and the capacity that it may see.
      responses:
        "200":
          description: The quotas and the capacity.
          content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}
        <<: *errors
  /-/openapi.json:
    get:
      operationId: describe
      summary: Return the OpenAPI description. It needs no token.
      security: []
      responses:
        "200":
          description: An OpenAPI document.
          content: {application/json: {schema: {type: object}}}
        "503": {$ref: "#/components/responses/Retryable"}
components:
  securitySchemes:
    token: {type: http, scheme: bearer, description: A token from `raftalloc auth token create`.}
  responses:
    Grant:
      description: The caller holds the resources.
      content: {application/json: {schema: {$ref: "#/components/schemas/Grant"}}}
    Waiting:
      description: The request is in the queue. Renew it at once.
      content: {application/json: {schema: {$ref: "#/components/schemas/Waiting"}}}
    Invalid:
      description: The call is invalid.
      content: &error {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
    Denied: {description: The token is not valid or may not do this., content: *error}
    Unknown: {description: The caller can see no such ID., content: *error}
    Refused: {description: The cluster refused the call., content: *error}
    Ended: {description: The allocation or the wait has ended. The code is the reason., content: *error}
    Retryable:
      description: Repeat the call after a pause.
      headers:
        Retry-After: {description: The pause in seconds., schema: {type: integer, minimum: 1}}
      content: *error
  schemas:
    Id: {type: integer, format: int64, minimum: 1}
    Duration:
      description: Seconds, or text such as 90s or 1h30m.
      type: [string, number, "null"]
    Request:
      type: object
      additionalProperties: false
      required: [resources]
      examples: [{resources: {db_connections: 2}, wait: 10m, lease: 30s}]
      properties:
        resources:
          description: 'Amounts by kind, such as `{"cpu": 4, "memory": "8Gi"}`.'
          type: object
          minProperties: 1
          additionalProperties: {type: [string, number]}
        wait:
          description: The longest time in the queue, or true or "forever". The default is 0.
          type: [string, number, boolean, "null"]
        lease:
          $ref: "#/components/schemas/Duration"
          description: >-
            How long the grant or the place in the queue outlasts its last renewal. It cannot be 0, and
            the default is 30 seconds.
        duration:
          $ref: "#/components/schemas/Duration"
          description: The longest time to hold the resources. The default is the quota's.
        agent: {type: [string, "null"], description: The holder's name. The default is `PRINCIPAL-http`.}
        quota: {type: [string, "null"], description: "The quota to charge. By default, the cluster chooses it."}
        workflow: {type: [string, "null"], description: The workflow to attribute the usage to.}
        priority:
          description: >-
            `low`, `medium`, `high` or `critical`. The default is `medium`, or `low` if the role allows
            no more.
          type: [string, integer, "null"]
          examples: [low, medium, high, critical]
        constraints:
          description: Selectors such as "zone=eu", or required values by attribute.
          type: [string, array, object, "null"]
          items: {type: string}
          additionalProperties:
            type: [string, number, boolean, array]
            items: {type: [string, number, boolean]}
        host:
          description: The `hostname` of the machine from which node resources must come. It does not affect providers.
          type: [string, "null"]
        non_preemptible:
          description: Exempts the grant from preemption. It needs the permission `non-preemptible`.
          type: [boolean, "null"]
        pool: {type: [string, "null"], description: The pool to use. A token that is bound to a pool must name it.}
        gpu_models: {type: [array, "null"], items: {type: string}, description: The acceptable GPU models.}
        reservation: {type: [string, integer, "null"], description: The ID or name of a reservation to draw from.}
    Waiting:
      type: object
      additionalProperties: false
      required: [id, state, agent, quota, resources, position, renew_in]
      properties:
        <<: &common
          id: {$ref: "#/components/schemas/Id", description: It stays the same at the grant.}
          agent: {type: string, description: The holder.}
          quota: {type: string, description: The charged quota.}
          resources: {type: object, additionalProperties: {type: number}, description: The amounts by kind.}
        renew_in: &renew_in
          description: >-
            The time until the next renewal is due. It is 0 for a waiter, and otherwise at most a third
            of the lease and 10 seconds.
          type: number
          minimum: 0
        state: {type: string, enum: [waiting], description: "`waiting`."}
        position: {type: integer, description: The place in the queue. 1 is next.}
        reason: {type: string, description: The code of the cause of the wait. Renewals omit it.}
        message: {type: string, description: "The cause, with the holders. Renewals omit it. Under load, it can be ten `GET` replies old."}
    Grant:
      type: object
      additionalProperties: false
      required:
        [id, state, agent, quota, resources, fencing_token, node, cards, suppliers, environment,
         renew_in, expires_in, ends_in]
      properties:
        <<: *common
        state: {type: string, enum: [granted, ending], description: "`granted`, or `ending` after a notice."}
        renew_in: *renew_in
        fencing_token: {type: integer, format: int64, description: It increases with every grant.}
        node: {type: [string, "null"], description: "The node, while the caller may see it."}
        cards:
          description: The `index`, `uuid` and `model` of each GPU, while the caller may see the node.
          type: array
          items:
            type: object
            required: [index, uuid, model]
            properties: {index: {type: string}, uuid: {type: [string, "null"]}, model: {type: string}}
        suppliers:
          description: The node or provider of each kind.
          type: object
          additionalProperties: {type: string}
        environment:
          description: The variables that `raftalloc run` would give the job. Export them.
          type: object
          additionalProperties: {type: string}
        expires_in:
          description: The rest of the lease. Count it from when you sent the call, and renew once more after a wait.
          type: [number, "null"]
        ends_in:
          description: The time until an end that renewals cannot prevent.
          type: [number, "null"]
        reason:
          description: Why the state is `ending`, such as `PREEMPTED`, `TERMINATED`, `DRAINED` or `DURATION_ENDED`.
          type: string
          enum: [PREEMPTED, TERMINATED, DRAINED, MIGRATED, DURATION_ENDED]
        message: {type: string, description: "The reason, with any explanation by an operator."}
    Listing:
      type: object
      required: [allocations]
      properties:
        allocations:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [id, state, agent, quota, workflow, resources]
            properties:
              <<: *common
              state: {type: string, enum: [waiting, granted]}
              workflow: {type: [string, "null"]}
    Status:
      type: object
      required: [principal, quotas, capacity]
      properties:
        principal: {type: string}
        quotas:
          type: array
          items:
            type: object
            required: [name, allocations, waiting, resources]
            properties:
              name: {type: string}
              allocations: {type: integer}
              waiting: {type: integer}
              resources:
                type: object
                additionalProperties:
                  type: object
                  required: [used, limit, available]
                  properties:
                    used: {type: number}
                    limit: {type: [number, "null"]}
                    available:
                      description: The amount that this quota and those above it still allow.
                      type: [number, "null"]
        capacity:
          type: object
          additionalProperties:
            type: object
            required: [total, free]
            properties: {total: {type: number}, free: {type: number}}
    Error:
      type: object
      required: [error]
      properties:
        error:
          type: object
          required: [code, field, message, remedy]
          additionalProperties: {type: string}
          properties:
            {code: {type: string}, field: {type: string}, message: {type: string}, remedy: {type: string}}
