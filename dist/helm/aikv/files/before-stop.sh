# shellcheck shell=bash
# The preStop hook, which returns once the node can stop safely. Kubernetes ends it after `cluster.stopSeconds`.
#
# A pod that is being scaled away leaves the cluster. Any other pod will come back, so it only waits until every group
# has a quorum without it.
secrets=/etc/aikv/secrets
ordinal=${POD_NAME##*-}

passes() { curl --silent --noproxy '*' --fail --max-time 5 --output /dev/null "http://127.0.0.1:9121$1"; }

# Prints the desired (`spec`) or actual (`status`) pod count: 0 after an uninstall, and nothing if the API is down.
pod_count() {
    local reply
    reply=$(call_api "/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/${POD_NAME%-*}/scale")
    case ${reply##* } in
        200) if [[ $reply =~ \"$1\":[^}]*\"replicas\":\ *([0-9]+) ]]; then echo "${BASH_REMATCH[1]}"; else echo 0; fi ;;
        401 | 403 | 404) echo 0 ;;
    esac
}

run_as_admin() {
    local user=() password=$secrets/password
    if [ -s $secrets/admin-user ]; then
        user=(--user "$(<$secrets/admin-user)") password=$secrets/admin-password
    fi
    REDISCLI_AUTH=$(<$password) timeout 60 redis-cli -p "$NODE_PORT" "${user[@]}" "$@" 2>&1
}

# The server exits by itself once its replicas have moved. Fails if access is denied, because retrying would not help.
leave() {
    local reply is_leaving=''
    while passes /healthz; do
        reply=$(run_as_admin CLUSTER FORGET MYSELF)
        [[ $reply != *OK ]] || is_leaving=yes
        if [[ -z $is_leaving && $reply =~ NOPERM|NOAUTH ]]; then
            # Kubernetes discards a hook's output, so write to the container's log.
            echo "cannot leave the cluster: $reply. Run CLUSTER FORGET for $POD_NAME as an administrator," \
                "and set admin-user and admin-password in the Secret before you scale down again" >>/proc/1/fd/2
            return 1
        fi
        sleep 2
    done
}

# Pods that still hold replicas must stop one at a time, or each would count on the other for a quorum.
await_higher_ordinals() {
    local count
    until count=$(pod_count status) && [ -n "$count" ] && ((count <= ordinal + 1)); do sleep 2; done
    # Let the failure detector notice the last of them.
    sleep 3
}

# Gives up once the node has not served for 30 seconds, because stopping it then makes nothing worse.
await_quorum() {
    local served=$SECONDS
    until passes /stopz || ((SECONDS - served > 30)); do
        if passes '/readyz?clients'; then served=$SECONDS; fi
        sleep 1
    done
}

# Give the Service time to stop routing clients here.
sleep 5
desired=$(pod_count spec)
if [ "$desired" = 0 ]; then
    exit
elif [ -z "$desired" ] || ((desired < 3 || ordinal < desired)); then
    await_quorum
elif ! leave; then
    await_higher_ordinals
    await_quorum
    exit 1
fi
