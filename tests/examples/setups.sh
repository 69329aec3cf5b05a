# shellcheck shell=bash
# Local setups for the guides whose commands need a cluster, a compiler or a package index. guides.py calls one of these
# functions with PAGE, ROOT and BINARIES set, and compares its output with the page.

# block LANGUAGE NUMBER prints a code block of the page.
block() { awk -v start="\`\`\`$1" -v n="$2" 'on && /^```/ { exit } on; $0 == start && ++seen == n { on = 1 }' "$PAGE"; }

# poll COMMAND... repeats a command until it succeeds. guides.py limits the time.
poll() { until "$@" >/dev/null 2>&1; do sleep 0.1; done; }

pod_has() { curl -sf "127.0.0.1:909$1/status" | jq -e "$2"; }

stub() {
    quotum stub >&3 2>>log &
    read -rt 15 -u 3
}

# three_pods starts proxies that share the limits of quotum.yaml.
three_pods() {
    for n in 1 2 3; do
        QUOTUM_SEEDS=127.0.0.1:7951,127.0.0.1:7952,127.0.0.1:7953 QUOTUM_NODE=pod-$n QUOTUM_GOSSIP_LISTEN=127.0.0.1:795$n \
            quotum serve --config quotum.yaml --proxy-listen 127.0.0.1:400$n --admin-listen 127.0.0.1:909$n >>log 2>&1 &
    done
    for n in 1 2 3; do poll pod_has $n '.ready and .has_share'; done
}

fleet_status() {
    stub
    # The page's config, with the stub as its provider.
    block yaml 1 | sed 's|https://api.openai.com|http://127.0.0.1:4010|' >quotum.yaml
    three_pods
    export QUOTUM_ADMIN_LISTEN=:9091
    # The next refill can replace the request's tokens before pod-1 has shown them.
    for _ in 1 2 3; do
        poll pod_has 1 '.limits[0].quotas[0].used == 0'
        curl -sfo /dev/null 127.0.0.1:4002/v1/chat/completions -H 'content-type: application/json' -H 'authorization: Bearer none' \
            -d '{"model": "gpt-4o", "max_tokens": 100, "messages": [{"role": "user", "content": "hello"}]}'
        timeout 3 quotum status --watch | grep -q ' 84,740 available' || true
        quotum status >shown
        if grep -q ' 84,740 available' shown; then break; fi
    done
    cat shown
}

rust_proxy() {
    stub
    eval "$(block console 2 | sed -n 's|cargo run$|"$BINARIES/axum_proxy"|p') &" >>log 2>&1
    poll curl -s 127.0.0.1:8080
    eval "$(block console 3)" | tee alone
    kill $! && wait $!
    # Three pods must give the same result, so any difference is extra output.
    export UPSTREAM=http://127.0.0.1:4010/v1 USER_TOKENS=330
    eval "$(block console 1 | sed 's|cargo run|"$BINARIES/axum_proxy"|')" >>log 2>&1
    for n in 1 2 3; do
        poll pod_has $n '.ready and .has_share'
        poll curl -s 127.0.0.1:808$n
    done
    eval "$(block console 3 | sed 's|:8080|:808$((n++ % 3 + 1))|')" | diff alone -
}

litellm_pods() {
    block yaml 1 >config.yaml
    export LITELLM_LOCAL_MODEL_COST_MAP=True
    eval "$(block console 1 | grep -v '^pip ')"
    for n in 1 2 3; do
        poll curl -sf 127.0.0.1:400$n/health/liveliness
        poll pod_has $n .has_share
    done
    cd "$ROOT" && eval "$(block console 2)"
}

# The report starts with an empty line, which the page leaves out.
verified_fleet() {
    echo "deployments: [{ model: test, upstream: 'http://127.0.0.1:4010/v1', limits: [{ unit: tokens, amount: 100k, window: 60s }] }]" >quotum.yaml
    three_pods
    eval "$(block console 1) --kind fixed --workload fits,burst,stream" 2>>log | sed '1{/^$/d}'
    return "${PIPESTATUS[0]}"
}
