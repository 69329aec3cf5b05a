# Shared by control-plane and node. The control plane is at $lan.1, node N at $lan.(10 + N), and its pods in 10.78.N.0/24.
lan=10.77.0

# await COMMAND... repeats it until it succeeds, for at least three minutes.
await() {
    for _ in $(seq 360); do
        "$@" &>/dev/null && return
        sleep 0.5
    done
    echo "The cluster did not start: \`$*\` keeps failing. See the logs in out/cluster." >&2
    exit 1
}
