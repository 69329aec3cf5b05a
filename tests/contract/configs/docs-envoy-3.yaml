preset: whole_limit
rls: { rules: /data/ratelimit/config }
gossip: { seeds: ["ratelimit-headless:7946"], key_file: /etc/quotum/gossip.key, lost_pods: reclaim }
