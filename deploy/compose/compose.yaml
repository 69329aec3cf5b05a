# Three proxies that share their limits, and a fake provider. See docs/without-kubernetes.md.
name: quotum
services:
  quotum:
    image: quotum:0.9.0
    command: [serve, --config, /etc/quotum/quotum.yaml]
    deploy: { replicas: 3 }
    environment:
      # The service's name resolves to the address of every replica.
      QUOTUM_SEEDS: quotum:7946
      QUOTUM_GOSSIP_KEY_FILE: /run/secrets/gossip-key
      # Each container's own file system, which survives its restart. Replicas must not share this directory.
      QUOTUM_STATE_DIR: /tmp/quotum
    secrets: [gossip-key, credentials]
    # A folder, because a mount of the file would keep the old version when an editor replaces it.
    volumes: ["./config:/etc/quotum:ro"]
    # Each replica gets a free port on the host. Other services use http://quotum:4000/v1.
    ports: ["127.0.0.1::4000"]
    restart: unless-stopped
    # Longer than proxy.drain, so that a replica can finish its requests and transfer its quota.
    stop_grace_period: 120s
    cap_drop: [ALL]
  stub:
    image: quotum:0.9.0
    command: [stub, --listen, "0.0.0.0:4010"]
    cap_drop: [ALL]
secrets:
  gossip-key: { file: gossip.key }
  credentials: { file: credentials }
