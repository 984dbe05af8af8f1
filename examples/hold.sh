#!/bin/sh
# Run a command while holding resources through `raftalloc proxy`.
#
#   hold.sh [--agent NAME] [--request JSON] RESOURCES COMMAND [ARGUMENT...]
#   hold.sh --agent build-17 --request '{"wait": "10m"}' '{"gpu": 1}' make test
#
# It reads RAFTALLOC_TOKEN and RAFTALLOC_URL. It needs curl and jq, and ps to find the command's children.
# It exits with the command's code, with 1 if it gets no grant, or with 143 if it stops the command.
#
# Its variables start with hold_, because assigning to an exported name would change it for the command.
# shellcheck disable=SC2016 # The dollar signs in single quotes are for jq and awk.

# Print a line without control characters, since it may quote other callers.
say() {
    printf '%s' "$1" | jq -Rsr 'gsub("[[:cntrl:]]"; " ")' >&2
}

fail() {
    say "$1"
    exit 1
}

# Apply a jq filter to the last reply. It fails if the result is false or null.
query() {
    printf '%s' "$hold_reply" | jq -er "$1" 2>/dev/null
}

reply_has() {
    query "$1" >/dev/null
}

# call TIMEOUT URL CURL_OPTION...: Make one attempt. It fails if another attempt might do better.
call() {
    hold_sent=$(date +%s)
    hold_status=000
    # Other users could read the token if it were an argument.
    hold_reply=$(printf 'Authorization: Bearer %s\n' "$RAFTALLOC_TOKEN" |
        curl -sS -H @- -w '%{http_code}' -m "$@" 2>&1) || return 1
    hold_status=${hold_reply#"${hold_reply%???}"}
    hold_reply=${hold_reply%???}
    case $hold_status in
        408 | 429 | 5??) return 1 ;;
    esac
}

# retry SECONDS COMMAND...: Repeat a command until it succeeds, for up to that long.
retry() {
    hold_give_up_at=$(($(date +%s) + $1))
    shift
    until "$@"; do
        [ "$(date +%s)" -le "$hold_give_up_at" ] || return 1
        sleep 1
    done
}

request() {
    hold_body=$(jq -n --argjson resources "$1" --argjson fields "$hold_fields" \
        --arg host "$(uname -n)" --arg agent "$hold_agent" '
        {resources: $resources, host: $host, wait: "1h"} + $fields
        | if $agent == "" then . else .agent = $agent end
    ') || fail 'not granted: RESOURCES and --request must be JSON objects'
    hold_key=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
    hold_url=${RAFTALLOC_URL:-http://127.0.0.1:8080}/-/allocations
    retry 15 call 3 "$hold_url" -H "Idempotency-Key: $hold_key" -d "$hold_body"
    hold_id=$(query .id) || fail "not granted: $hold_reply"
    hold_url=$hold_url/$hold_id
}

# renew TIMEOUT
renew() {
    call "$1" "$hold_url/renew" -X POST
}

release() {
    trap '' INT TERM HUP
    retry 15 call 3 "$hold_url" -X DELETE
}

# Take the times from a renewal. They count from when it was sent, and leave a second for the kill.
note_lease() {
    hold_left=$(query '[.expires_in, .ends_in | numbers] | min | floor') || return 1
    hold_kill_at=$((hold_sent + hold_left - 1))
}

# The end can be hours away, and the command may well finish before it.
has_notice() {
    reply_has '.state == "ending" and .ends_in <= 60'
}

await_grant() {
    if reply_has '.state == "waiting"'; then
        say "waiting: $(query '.message // "in the queue"')"
    fi
    while reply_has '.state == "waiting"'; do
        retry 60 renew 15
    done
    # The lease began at the grant, so only a renewal tells how long it is safe to work.
    if reply_has .id; then
        retry 15 renew 3
    fi
    if ! note_lease || has_notice || [ "$(date +%s)" -ge "$hold_kill_at" ]; then
        fail "not granted: $hold_reply"
    fi
}

# Print the shell commands that give this process the grant's variables, as `raftalloc run` does.
print_exports() {
    query '
        def own(name): env[name] // "";
        def inherited(name): if own("RAFTALLOC_ENCLOSING_ALLOCATIONS") == "" then "" else own(name) end;
        def is_chosen(name): own(name) | . != "" and . != inherited("RAFTALLOC_GRANTED_THREADS");
        def chosen_threads: "OMP_NUM_THREADS" | select(is_chosen(.)) | own(.) | scan("^0*[1-9][0-9]*(?=,|$)");
        def governing: {
            XLA_PYTHON_CLIENT_PREALLOCATE: "^XLA_(PYTHON_)?CLIENT_(PREALLOCATE|MEM_FRACTION|ALLOCATOR)$",
            TF_FORCE_GPU_ALLOW_GROWTH: "^TF_(FORCE_GPU_ALLOW_GROWTH|GPU_ALLOCATOR)$"
        };
        def is_governed: governing[.] as $names | $names and any(env | keys[]; test($names) and own(.) != "");
        def merged(name; value):
            if name == "RAFTALLOC_ENCLOSING_ALLOCATIONS" then
                inherited(name) + "," + value | ltrimstr(",")
            elif value == "" and (name | test("^CUDA_|^RAFTALLOC_(GPU_INDICES|NODE_ID)$")) then
                inherited(name)
            elif name | test("^(RAFTALLOC|CUDA|XLA|TF)_") then
                value
            elif is_chosen(name) then
                own(name)
            else
                chosen_threads // value
            end;

        (.resources | keys[] | ascii_upcase | gsub("[^A-Z0-9]"; "_") as $kind
            | env | keys[] | select(startswith("RAFTALLOC_ATTRIBUTE_\($kind)_")) | @sh "unset \(.)"),
        (select(.resources.gpu) | "unset RAFTALLOC_GRANTED_GPU_MEMORY_MIB"),
        (.environment | to_entries[] | select(.key | is_governed | not)
            | @sh "export \(.key)=\(merged(.key; .value))")
    '
}

list_processes() {
    ps -A -o pid,ppid,pgid,stat 2>/dev/null
}

# Add the descendants to hold_family, and drop the processes that have ended.
# Parents come first, or one that waits for its child could exit before it gets its own signal.
update_family() {
    hold_family=$(list_processes | awk -v known="$hold_job $hold_family" '
        $4 !~ /^Z/ { parent[$1] = $2 }
        END {
            for (pid in parent) {
                depth = is_member = 0
                for (each = pid; each in parent && each != parent[each]; each = parent[each]) {
                    depth++
                    if (index(" " known " ", " " each " ")) is_member = 1
                }
                if (is_member) print depth, pid
            }
        }' | sort -n | awk '{ printf "%s ", $2 }')
}

# A child can lose its parent between two updates. On Linux, its environment still names the grant.
find_orphans() {
    hold_family="$hold_family $(list_processes |
        awk -v group="$hold_group" '$3 == group { print "/proc/" $1 "/environ" }' |
        xargs grep -lsw "$hold_grant" /dev/null | cut -d / -f 3 | tr '\n' ' ')"
    update_family
}

has_leftovers() {
    find_orphans
    [ -n "$hold_family" ]
}

is_running() {
    kill -0 "$1" 2>/dev/null
}

signal_family() {
    # shellcheck disable=SC2086 # It is a list.
    kill -s "$1" ${hold_family:-$hold_job} 2>/dev/null
}

kill_family() {
    ! is_running "$hold_job" || signal_family KILL
    while has_leftovers && signal_family KILL; do
        sleep 0.1
    done
}

# Send SIGTERM only once, since another could interrupt the command's handler.
ask_to_stop() {
    [ -z "$hold_is_stopping" ] || return 0
    hold_is_stopping=yes
    find_orphans
    signal_family TERM
}

# stop_early REASON
stop_early() {
    ask_to_stop
    [ -n "$hold_code" ] || say "$1"
    hold_code=143
}

# Renew, without waiting for the reply beyond the time to kill the command.
keep_lease() {
    hold_left=$((hold_kill_at - hold_now))
    renew "$((hold_left > 3 ? 3 : hold_left - 1)).5"
    hold_renew_at=$(($(date +%s) + (hold_warning > 1 ? 2 : 1)))
    update_family
    case $hold_status in
        200)
            note_lease
            if has_notice; then
                hold_has_notice=yes
                stop_early "ending in $hold_left seconds: $(query .message)"
            fi
            ;;
        404 | 410)
            ask_to_stop
            sleep 0.5 # This lets a program such as docker pass the signal on.
            hold_kill_at=0
            ;;
    esac
}

is_interrupted() {
    [ -n "$hold_is_interrupted" ] || ! is_running $$
}

# A command that exits by itself may leave a server running. Its children count only once it must stop.
has_work() {
    ! is_interrupted || ask_to_stop
    is_running "$hold_job" || { [ -n "$hold_is_stopping" ] && has_leftovers; }
}

# What outlives the command or the script has five seconds to stop, or the time of a notice.
leftovers_have_time() {
    hold_leave_at=${hold_leave_at:-$((hold_now + 5))}
    [ -n "$hold_has_notice" ] || [ "$hold_now" -le "$hold_leave_at" ]
}

# Keep the lease until the work has ended. It fails if the work must be killed.
watch_family() {
    while has_work; do
        hold_now=$(date +%s)
        if [ "$hold_now" -ge "$hold_kill_at" ]; then
            return 1
        elif [ "$hold_now" -ge "$hold_renew_at" ]; then
            keep_lease
            continue
        elif [ "$hold_now" -ge $((hold_kill_at - hold_warning)) ]; then
            stop_early "the lease is running out: $hold_reply"
        fi
        if ! is_running "$hold_job" || ! is_running $$; then
            leftovers_have_time || return 1
        fi
        sleep 0.2
    done
}

# This runs as a second process, so that the command is stopped even if the script is killed.
supervise() {
    trap 'hold_is_interrupted=yes' USR1
    trap '' INT TERM HUP
    (
        trap - TERM HUP
        eval "$hold_exports"
        exec "$@"
    ) <&3 3<&- &
    hold_job=$!
    set +e # Under `sh -e`, a failed renewal would leave the command unsupervised.
    watch_family || kill_family
    if [ "$hold_now" -ge "$hold_kill_at" ]; then
        say "lost: $hold_reply"
        hold_code=143
    fi
    wait "$hold_job" 2>/dev/null
    return "${hold_code:-$?}"
}

interrupt() {
    trap '' INT TERM HUP
    # Bash 5.2 loses a trapped signal that arrives during a command substitution, so repeat it.
    for _ in 1 2 3; do
        kill -s USR1 "${!:-}" 2>/dev/null || break
        sleep 0.2
    done
    wait
    kill_family # A signal to the whole group can end the command before the supervisor hears of it.
    exit 143
}

main() {
    hold_agent='' hold_code='' hold_family='' hold_grant='' hold_group='' hold_job=''
    hold_has_notice='' hold_is_interrupted='' hold_is_stopping='' hold_leave_at='' hold_now=0
    hold_fields='{}'
    while [ $# -ge 2 ]; do
        case $1 in
            --agent) hold_agent=$2 ;;
            --request) hold_fields=$2 ;;
            *) break ;;
        esac
        shift 2
    done
    if [ $# -lt 2 ] || [ "$1" != "${1#-}" ]; then
        fail 'usage: hold.sh [--agent NAME] [--request JSON] RESOURCES COMMAND [ARGUMENT...]'
    fi
    request "$1"
    shift
    trap release EXIT
    trap interrupt INT TERM HUP
    await_grant
    hold_exports=$(print_exports) || fail "not granted: $hold_reply"
    hold_grant=$(query '"\(.id):\(.fencing_token)"')
    hold_group=$(list_processes | awk -v pid=$$ '$1 == pid { print $3 }')
    hold_warning=$((hold_left < 30 ? hold_left / 6 : 5)) # The seconds from SIGTERM to SIGKILL in an outage.
    hold_renew_at=$((hold_sent + 1))
    exec 3<&0 # A background process would get no input.
    supervise "$@" &
    set +e # Under `sh -e`, a killed supervisor would leave the command running.
    wait $! 2>/dev/null
    hold_code=$?
    [ "$hold_code" != 137 ] || kill_family # The supervisor itself may have been killed.
    return "$hold_code"
}

main "$@"
