# shellcheck shell=bash
# Kubernetes API access. The templates prepend this file to each of the other scripts.
set -u
account=/var/run/secrets/kubernetes.io/serviceaccount

# Requests the path $1 and prints the response body, a space and the HTTP status. Further arguments go to curl.
call_api() {
    local host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host="[$host]"
    curl --silent --noproxy '*' --max-time 5 --retry 3 --write-out ' %{http_code}' --cacert $account/ca.crt \
        --header "Authorization: Bearer $(<$account/token)" "${@:2}" "https://$host:$KUBERNETES_SERVICE_PORT$1"
}
