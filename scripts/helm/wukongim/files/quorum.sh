#!/bin/bash
# Refuses an upgrade while some pods are ready and others are not. Kubernetes would replace a ready pod without waiting
# for the others, and the disruption budget does not apply to that. If none is ready, there is no quorum to lose.

# shellcheck disable=SC2034 # pods.sh uses it.
REQUEST_SECONDS=3
end=$((SECONDS + READY_SECONDS))
staying=$((${OLD_REPLICAS:-0} < NEW_REPLICAS ? ${OLD_REPLICAS:-0} : NEW_REPLICAS))
while :; do
    unready=()
    for ((ordinal = 0; ordinal < staying; ordinal++)); do
        is_ready $ordinal || unready+=("$POD_PREFIX-$ordinal")
    done
    if ((${#unready[@]} == 0 || ${#unready[@]} == staying)); then break; fi
    ((SECONDS < end)) ||
        fail "not ready: ${unready[*]}. An upgrade would stop another pod, and could take the quorum away." \
            "Repair these pods first. If this upgrade is the repair, repeat it with --set allowUnreadyPods=true"
    sleep 1
done
echo "$((staying - ${#unready[@]})) of $staying pods are ready"
