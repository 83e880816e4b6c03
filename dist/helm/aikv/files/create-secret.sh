# shellcheck shell=bash
# Creates the Secret with a random password and cluster secret. An existing Secret is never changed.

generate() { head -c 1024 /dev/urandom | tr -dc A-Za-z0-9 | cut -c 1-32; }

reply=$(
    printf '{"metadata": %s, "stringData": {"password": "%s", "secret": "%s"}}' "$METADATA" "$(generate)" "$(generate)" |
        call_api "/api/v1/namespaces/$POD_NAMESPACE/secrets" --header 'Content-Type: application/json' --data-binary @-
)
case ${reply##* } in
    201) echo "created the Secret" ;;
    409) echo "the Secret already exists" ;;
    *)
        echo "cannot create the Secret (HTTP status ${reply##* }): create it yourself and set existingSecret" >&2
        exit 1
        ;;
esac
