# shellcheck shell=bash
# Sets the availability zone from the Kubernetes node's label, which pods do not inherit before Kubernetes 1.35.
#
# The result is cached for the pod's lifetime, so that a container restart does not depend on the API server.
cache=/tmp/availability-zone

for _ in 1 2 3; do
    [[ -z $AIKV_AVAILABILITY_ZONE && ! -s $cache ]] || break
    reply=$(call_api "/api/v1/nodes/$NODE_NAME")
    if [[ $reply =~ \"topology\.kubernetes\.io/zone\":\ *\"([^\"]+)\" ]]; then
        echo "${BASH_REMATCH[1]}" >$cache
    else
        sleep 2
    fi
done

if [ -s $cache ]; then
    AIKV_AVAILABILITY_ZONE=$(<$cache)
elif [ -z "$AIKV_AVAILABILITY_ZONE" ]; then
    echo "starting without a zone: cannot read the zone label of node $NODE_NAME (HTTP status ${reply##* })" >&2
fi
