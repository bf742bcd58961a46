#!/usr/bin/env bash
# Prints the settings below /config/ whenever they change.
set -u
IFS=, read -ra endpoints <<<"${ENDPOINTS:?set it to the client URLs, separated by commas}"
# A prefix is the range up to the same text with its last byte raised by one.
range=$(jq -n '{key: "/config/" | @base64, range_end: "/config0" | @base64}')
revision=0 # 0 while the keys have to be loaded

load() {
    list=$(curl -fsS --max-time 5 "$1/v3/kv/range" -d "$range") || return
    revision=$(jq -r .header.revision <<<"$list")
    values=$(jq -cS '[.kvs[]? | {key, value: (.value // "")} | map_values(@base64d)] | from_entries' <<<"$list")
    echo "loaded revision $revision" >&2
    echo "$values"
}

follow() {
    request=$(jq --arg next $((revision + 1)) '{create_request: (. + {start_revision: $next})}' <<<"$range")
    # A member that is frozen or cut off is silent, so move on regularly.
    exec 3< <(exec curl -fsN --max-time 30 "$1/v3/watch" -d "$request")
    while read -r response <&3; do
        case $response in
            *'"compact_revision"'*) revision=0; break ;;
            *'"canceled"'* | *'"error"'*) echo "trying again: $response" >&2; break ;;
            *'"events"'*)
                values=$(jq -cS 'reduce input.result.events[] as $e (.; ($e.kv.key | @base64d) as $key
                    | if $e.type == "DELETE" then del(.[$key]) else .[$key] = ($e.kv.value // "" | @base64d) end
                    )' <<<"$values $response")
                revision=$(jq -r '.result.events[-1].kv.mod_revision' <<<"$response")
                echo "$values"
                ;;
        esac
    done
    kill $! 2>/dev/null
}

while true; do
    for endpoint in "${endpoints[@]}"; do
        if ((revision > 0)) || load "$endpoint"; then follow "$endpoint"; fi
        sleep 0.5
    done
done
