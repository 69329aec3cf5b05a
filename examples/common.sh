# Functions for the examples' `run` scripts. Sourcing this copies the example into a temporary folder, and enters it.
set -euo pipefail

needs() {
    local program
    for program; do
        command -v "$program" >/dev/null || { echo "This example needs $program. See examples/README.md." >&2 && exit 1; }
    done
}
needs quotum curl

folder="$(mktemp -d)"
cp "$(dirname "$0")"/*.yaml "$folder"
cd "$folder"
export no_proxy=127.0.0.1 LITELLM_LOCAL_MODEL_COST_MAP=True LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS=True
processes=()
stop_all() {
    kill "${processes[@]}" 2>/dev/null || true
    wait
    processes=()
}
trap 'stop_all; rm -rf "$folder"' EXIT

fail() {
    tail -n 20 log >&2 || true
    echo "The example failed: $1" >&2
    exit 1
}

# start PORT COMMAND... runs a server in the background.
start() {
    if (: <"/dev/tcp/127.0.0.1/$1") 2>/dev/null; then fail "port $1 is in use."; fi
    "${@:2}" >>log 2>&1 &
    processes+=($!)
}

# await URL waits until a URL responds, for up to five minutes.
await() {
    local process deadline=$((SECONDS + 300))
    until curl --silent --fail --output /dev/null "$1"; do
        for process in "${processes[@]}"; do kill -0 "$process" 2>/dev/null || fail "a server has exited."; done
        [ "$SECONDS" -lt "$deadline" ] || fail "$1 does not respond."
        sleep 0.2
    done
}

stub() {
    start 4010 quotum stub --listen 127.0.0.1:4010 "$@"
    await 127.0.0.1:4010/v1/models
}

# pod N COMMAND... starts pod 0, 1 or 2. Its admin port is 909N.
pod() {
    mkdir -p "state-$1"
    start "909$1" env QUOTUM_SEEDS=127.0.0.1:7950,127.0.0.1:7951,127.0.0.1:7952 QUOTUM_NODE="pod-$1" \
        QUOTUM_GOSSIP_LISTEN="127.0.0.1:795$1" QUOTUM_ADMIN_LISTEN="127.0.0.1:909$1" QUOTUM_STATE_DIR="state-$1" "${@:2}"
}

await_pods() {
    for n in 0 1 2; do await "127.0.0.1:909$n/readyz"; done
}

# Starts three proxies with quotum.yaml, on ports 4000 to 4002.
proxies() {
    for n in 0 1 2; do pod "$n" quotum serve --config quotum.yaml --proxy-listen "127.0.0.1:400$n"; done
    await_pods
}

# new_key FLAGS... adds a key to callers.yaml, and prints it.
new_key() { quotum key new "$@" 2>&1 >>callers.yaml | grep -oE '\S{32,}'; }

step() { printf '\n== %s\n' "$1"; }

# chat N [KEY] sends a request of about 100 tokens to port 400N, prints its status, and saves its body as `response`.
chat() {
    curl --silent --max-time 120 --output response --write-out '%{http_code}\n' "127.0.0.1:400$1/v1/chat/completions" \
        --header "authorization: Bearer ${2:-none}" --header 'content-type: application/json' \
        --data '{"model": "gpt-4o", "max_tokens": 100, "messages": [{"role": "user", "content": "hello"}]}'
}

# expect STATUS N [KEY] sends one request.
expect() {
    local status
    status="$(chat "${@:2}")"
    [ "$status" = "$1" ] || fail "expected $1, but got $status: $(cat response)"
    echo "$status"
}

# exhaust LIMIT [KEY] sends requests to the three ports in turn until one gets 429. LIMIT requests fit into a window. A new
# window may begin meanwhile, so twice that many may pass, whereas pods that counted separately would pass three times as many.
exhaust() {
    local served=0 status
    while status="$(chat $((served % 3)) "${2:-}")" && [ "$status" = 200 ]; do
        [ $((++served)) -le $((2 * $1)) ] || fail "$served requests were served."
    done
    [ "$status" = 429 ] && [ "$served" -ge $(($1 - 2)) ] || fail "got $status after $served requests: $(cat response)"
    [ "$served" -le "$1" ] || echo "A new window began meanwhile."
    echo "$served requests were served, and the next got 429. $(cat response)"
}

# On a terminal, keeps the servers running.
finish() {
    [ -t 0 ] || return 0
    step "Send your own requests to 127.0.0.1:4000, or open http://127.0.0.1:9090/. The files are in $folder."
    read -rp "Press Enter to stop. "
}
