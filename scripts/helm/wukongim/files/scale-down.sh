#!/bin/bash
# Removes the nodes that a scale-down drops from the cluster, one at a time, before Kubernetes deletes their pods.
# It runs in the image of the server, which has no curl, and whose wget does not show the body of a refusal.
#   OLD_REPLICAS, NEW_REPLICAS   the present and the wanted number of pods
#   POD_PREFIX, POD_DOMAIN       pod N is POD_PREFIX-N.POD_DOMAIN
#   TOKEN_FILE                   file with the managerToken
set -euo pipefail

# Helm waits five minutes by default. No node may be removed after it has given up, because that pod would stay.
DEADLINE_SECONDS=260
# Time in which the remaining pods must be ready. It covers the restart of a pod.
READY_SECONDS=60
REQUEST_SECONDS=20

pod() { echo "$POD_PREFIX-$1.$POD_DOMAIN"; }
fail() { echo "$*" | tee /dev/termination-log; exit 1; }

# exchange HOST PORT METHOD PATH BODY: prints the whole response.
exchange() {
    exec 3<>"/dev/tcp/$1/$2" || return
    printf '%s %s HTTP/1.0\r\nHost: %s\r\ntoken: %s\r\nContent-Type: application/json\r\nContent-Length: %s\r\n\r\n%s' \
        "$3" "$4" "$1" "$(<"$TOKEN_FILE")" "${#5}" "$5" >&3
    tr -d '\r' <&3
}
export -f exchange

# request HOST PORT METHOD PATH BODY: sets `status` and `answer`. Without a response, the status is 000.
request() {
    local response
    response=$(timeout $REQUEST_SECONDS bash -c 'exchange "$@"' request "$@" 2>&1) || true
    status=000 answer=${response:-no response}
    if [[ $response =~ ^HTTP/[0-9.]+\ ([0-9]{3}) ]]; then status=${BASH_REMATCH[1]} answer=${response#*$'\n\n'}; fi
}

await_remaining_pods() {
    local ordinal end=$((SECONDS + READY_SECONDS))
    for ((ordinal = 0; ordinal < NEW_REPLICAS; ordinal++)); do
        until request "$(pod $ordinal)" 5300 GET '/readyz?copy=whole' '' && [ "$status" = 200 ]; do
            ((SECONDS < end && SECONDS < DEADLINE_SECONDS)) ||
                fail "$POD_PREFIX-$ordinal is not ready. Repair it before you scale down: $answer"
            sleep 1
        done
    done
}

# remove ORDINAL
remove() {
    echo "removing $POD_PREFIX-$1"
    while ((SECONDS < DEADLINE_SECONDS)); do
        request "$(pod 0)" 5001 POST /cluster/nodes/remove "{\"address\":\"$(pod "$1"):11110\"}"
        case $status in
            200) return ;;
            4??) fail "the removal of $POD_PREFIX-$1 is refused with $status: $answer" ;;
        esac
        sleep 1
    done
    fail "the removal of $POD_PREFIX-$1 is not finished. Repeat the upgrade to continue: $answer"
}

# Without a scale-down no request is sent, so that an upgrade can repair a broken cluster.
# The second pass is for a pod that has restarted after its removal, and so has joined again.
for _ in 1 2; do
    for ((leaving = ${OLD_REPLICAS:-0} - 1; leaving >= NEW_REPLICAS; leaving--)); do
        await_remaining_pods
        remove $leaving
    done
done
echo "no member is beyond the first $NEW_REPLICAS pods"
