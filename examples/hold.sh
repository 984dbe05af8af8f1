#!/bin/sh
# Hold resources while a command runs: hold.sh '{"db_connections": 2}' COMMAND [ARGUMENT...]
api() { file=$(mktemp); echo "Authorization: Bearer $RAFTALLOC_TOKEN" | curl -sS -H @- -o "$file" \
    -m 3 --retry 99 --retry-all-errors --retry-delay 1 --retry-max-time 15 "$@"; reply=$(cat "$file"); rm "$file"; }
get() { jq -en --argjson reply "$reply" "\$reply | $1" 2>/dev/null; }
is() { get "$1" >/dev/null; }
holds() { api -X POST "$url/renew"; is '.state == "granted" or (.state == "ending" and .ends_in > 60)'; }
family() { for pid; do echo "$pid"; family $(pgrep -P "$pid"); done; }
job= keeper= seen= url=${RAFTALLOC_URL:-http://127.0.0.1:8080}/-/allocations key=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
api -H "Idempotency-Key: $key" -d "{\"resources\": $1, \"wait\": \"1h\"}" "$url"; shift
url=$url/$(get .id) || { printf 'not granted: %s\n' "$reply" >&2; exit 1; }
trap '{ kill -9 $keeper && wait $keeper; rm "$seen"; } 2>/dev/null; api -X DELETE "$url"' EXIT
trap '{ all=$(family $job); kill $all; all="$all $(cat "$seen")"; wait ${job:-0}; for pid in $all; do kill -0 $pid && sleep 5 && kill -9 $all; done; } 2>/dev/null; exit 143' INT TERM HUP
while is '.state == "waiting"'; do api -m 15 --retry-max-time 60 -X POST "$url/renew"; done
holds || { printf 'not granted: %s\n' "$reply" >&2; exit 1; }
seen=$(mktemp); exec 3<&0; "$@" <&3 & job=$!
# Renew until the lease is lost or this script is killed. Then give the command 5 seconds to stop.
(trap '' TERM HUP; while sleep 2 2>&-; kill -0 $$ && holds; do family $job >"$seen"; done
    printf 'lost: %s\n' "$reply" >&2; exec 2>&-; all=$(family $job); kill $$ || kill $all; rm "$seen"; sleep 5; kill -9 $all) >/dev/null & keeper=$!
wait $job
