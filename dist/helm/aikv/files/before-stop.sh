# shellcheck shell=bash
# Runs before Kubernetes stops a node. It returns when the cluster can do without the node.
#
# A pod beyond the wanted number leaves the cluster. Any other one will return, and only waits until each group keeps a majority.
set -u
account=/var/run/secrets/kubernetes.io/serviceaccount
REDISCLI_AUTH=$(</etc/aikv/secrets/password)
export REDISCLI_AUTH

passes() { curl --silent --fail --max-time 5 --output /dev/null "http://127.0.0.1:9121$1"; }

# Prints the wanted number of pods: 0 once the release is removed, and nothing if the API does not answer.
wanted_pods() {
    local host=$KUBERNETES_SERVICE_HOST reply
    [[ $host != *:* ]] || host="[$host]"
    reply=$(curl --silent --max-time 5 --retry 3 --write-out ' %{http_code}' --cacert $account/ca.crt \
        --header "Authorization: Bearer $(<$account/token)" \
        "https://$host:$KUBERNETES_SERVICE_PORT/apis/apps/v1/namespaces/$(<$account/namespace)/statefulsets/${POD_NAME%-*}/scale")
    case ${reply##* } in
        200) if [[ $reply =~ \"spec\":[^}]*\"replicas\":\ *([0-9]+) ]]; then echo "${BASH_REMATCH[1]}"; else echo 0; fi ;;
        401 | 403 | 404) echo 0 ;;
    esac
}

# The server ends by itself once the others have its copies.
leave() {
    while passes /healthz; do
        redis-cli -p "$NODE_PORT" CLUSTER FORGET MYSELF
        sleep 2
    done
}

# A cluster that has not served for half a minute loses nothing by this stop.
await_majority() {
    local served=$SECONDS
    until passes /stopz || ((SECONDS - served > 30)); do
        if passes '/readyz?clients'; then served=$SECONDS; fi
        sleep 1
    done
}

# The service stops sending clients meanwhile.
sleep 5
wanted=$(wanted_pods)
if [ "$wanted" = 0 ]; then
    exit
elif [ -n "$wanted" ] && ((wanted >= 3 && ${POD_NAME##*-} >= wanted)); then
    leave
else
    await_majority
fi
